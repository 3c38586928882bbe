"""The steps of `readiness`."""
