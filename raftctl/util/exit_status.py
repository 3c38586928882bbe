"""The exit statuses of the command line. Scripts rely on them; raftctl(1) documents each."""

from __future__ import annotations

DONE = 0
NO = 1
USAGE = 2
UNREACHABLE = 3
NO_LEADER = 4
UNKNOWN = 5
NOT_ALLOWED = 6
FAULT = 70
DISK = 74
# Only from a node to its supervisor: restart the node at once, because it left its cluster to join another.
AGAIN = 75
# Also for the supervisor: the disk is too full for the node to start; restart it after a delay.
FULL = 76

# For commands that pass on the exit status of CMD, after timeout(1) and the shell.
INTERRUPTED_BY_CLUSTER = 123  # CMD lost its leadership or lock, or its slot was skipped
TIMED_OUT = 124
OWN_FAILURE = 125
CANNOT_EXECUTE = 126
COMMAND_NOT_FOUND = 127

# What a shell shows for a command killed by SIGINT or SIGPIPE.
INTERRUPTED = 130
BROKEN_PIPE = 141
