"""The parts of `tests/lab/databases`."""
