"""Which server's replicated database is promoted (P10). The rules are in `raftctl.failover.database`.

- `promotion`: coordinates the others, and makes a switchover wait for its successor
- `promotion_check`: the states through which a leader goes before its database is nominated
- `fitness`, `lag`: whether the local database may be promoted, and how far it is behind
- `position_exchange`: the positions that the servers send each other
- `primary_store`, `sampling`: the stored record of the primary and its positions
- `sync_set`, `stalls`, `silence`: which replicas commits wait for, and which have stopped receiving writes
- `manual_promotion`: `raftctl promote`
"""
