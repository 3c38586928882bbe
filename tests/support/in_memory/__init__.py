"""The pure parts of raftctl, run in memory on a fake clock: a core, a controller, or clusters of nodes."""
