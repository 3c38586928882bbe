"""The built-in agent for Redis and Valkey with Debian's layout (P10).

- `layout`: where the server is, and what raftctl installs for it
- `rules`: the decisions, which are pure
- `connection`: the wire protocol
- `server`: the local server, and the verbs
- `inspection`: the findings for `status`
- `checks`, `setup`: prepares a host for replication, and reverses that
- `main`: the agent, which starts as root and continues as the server's user

A server that must be read-only is a replica of port 0, where nothing can listen. Replicas log in as the user
"raftctl", whose password differs for each promotion, so none copies a later primary before its `follow`.
"""
