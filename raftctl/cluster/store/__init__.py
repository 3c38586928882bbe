"""Client requests, and the replicated store that they change.

- `requests`, `group_commit`: routing and batching requests
- `applier`, `key_changes`, `snapshot_schedule`: applying entries, and taking snapshots
- `consistency`, `format_upgrade`: finding a diverged store, and raising the format level
"""
