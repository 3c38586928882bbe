"""The database of `replication`: the `driver` that runs its agent, and the file of its `local_data`.

A `builtin` agent is part of this program, and has a `resident` process.
"""
