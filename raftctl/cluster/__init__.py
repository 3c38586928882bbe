"""The pure state machines around the Raft core: bootstrap, membership, client requests and takeover.

`node.py` coordinates them, and causes effects through `ports.py`. The daemon and the simulator run the same
code.

- `node`, `ports`, `visible_state`: the coordinator, its environment, and the state that users see
- `peers`, `dial_targets`, `hello`, `admission`, `relocation`: which peers to dial and to accept
- `transport`, `records`, `validation`: routing, encoding and checking messages
- `formation`, `bootstrap`, `bootstrap_status`: how a node gets its cluster
- `membership`, `merge`, `split_brain`: joins, removals, and hosts that form more than one cluster
- `requests`, `group_commit`: routing and batching client requests
- `applier`, `key_changes`, `snapshot_schedule`, `format_upgrade`: the store and its format level
- `leadership`, `takeover`, `switchover`, `maintenance`, `departure`: when this host may run the resources
- `handback`: returning the leadership to a host with frozen units
- `consistency`, `replication_lag`, `leader_changes`: diverged stores, lagging members and leader history
"""
