"""The built-in agent for PostgreSQL with Debian's layout (P10).

- `layout`: where the cluster is, and what raftctl installs for it
- `rules`, `slots`, `settings`: the decisions, which are pure
- `libpq`, `unit`: connections, and the server's unit
- `server`: the local server, and the verbs `position`, `promote` and `demote`
- `waiting`: the verb `sync`, for synchronous replication
- `data_directory`, `standby`: the verbs `save` and `follow`
- `primary`, `losses`, `inspection`: the upkeep of the role and the slots, and the findings for `status`
- `checks`, `setup`: prepares a host for replication, and reverses that
- `site_rules`, `site_files`, `restarts`, `reconfiguration`: a site's settings, and their restarts
- `main`: the agent, which starts as root and continues as postgres

`start.sh` and `demote.sh` are shell scripts, because a boot and the keeper must not depend on Python.
`unit.sh` is the only part that stays root while the agent runs.
"""
