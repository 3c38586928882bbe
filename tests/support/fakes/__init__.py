"""Stand-ins for what raftctl talks to, each named for what it replaces."""
