"""What the built-in agents (`postgres/`, `redis/`) have in common.

- `files`: what raftctl installs for a database, and the interface of each agent's `layout`
- `programs`: runs programs, and acts as the database's user
- `verbs`: the verbs, as commands or as calls to a long-lived process
- `command`: `raftctl NAME-agent`, which also runs the steps that prepare a host
"""
