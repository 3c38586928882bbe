"""The decisions about a replicated database (P10).

- `rules`: which data may be promoted, and which must be saved
- `following`: whether a standby must save its data, and may then replace it
- `sync_state`: whether commits wait for replicas, as an agent reports it
- `findings`, `agent_protocol`: what a built-in agent reports besides its position, and how
- `scheduler`: which verb of the agent runs next on this host
"""
