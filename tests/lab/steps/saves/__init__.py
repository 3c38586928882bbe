"""The steps of `saves`."""
