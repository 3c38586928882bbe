"""The content of the recordings in tests/compatibility/."""
