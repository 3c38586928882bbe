"""The decisions about a replicated database (P10).

- `rules`: which data may be promoted, and which must be saved
- `scheduler`: which verb of the agent runs next on this host
"""
