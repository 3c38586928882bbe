"""The guardian's rules for hooks and checks, without I/O: which hook runs next, and what a result means."""
