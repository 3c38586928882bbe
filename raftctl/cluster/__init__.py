"""The pure state machines around the Raft core: bootstrap, membership, client requests and takeover.

`node.py` coordinates them, and causes effects through `ports.py`. The daemon and the simulator run the same
code. Each subpackage imports only those before it:

- `store/`: client requests, and the replicated store that they change
- `peers/`: which peers to dial and to accept, and the messages between them
- `database/`: which server's replicated database is promoted
- `leadership/`: when this host may run the resources
- `members/`: how a node gets its cluster, and how members join and leave

The other modules:

- `visible_state`, `bootstrap_status`, `leader_changes`, `log_lag`: what users see of a node
- `hello`, `records`, `networks`: the hello, the encoding of JSON frames, and the names of the networks
"""
