"""Feeds mutated input to every listener and file parser. See "Fuzzing" in tests/README.md."""
