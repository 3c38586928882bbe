"""Which peers to dial and to accept, and the messages between them.

- `registry`, `dial_targets`, `admission`, `relocation`: the known peers, their addresses and their instances
- `transport`, `validation`: routing and checking messages
- `split_brain`: hosts that form more than one cluster
- `reach`: whether this server has lost a network that another still has
"""
