"""Tests that a cluster under steady load does not leak memory, threads, descriptors or disk space."""
