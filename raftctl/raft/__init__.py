"""The Raft core: a deterministic state machine with no I/O, threads or clock.

As in etcd-io/raft, the caller feeds inputs to `Core.step` and carries out the effects that `Core.ready`
returns (see `cluster/node.py`):

    for item in inbox.take():
        core.step(clock.now(), item)       # a message, a proposal, TimerFired, Persisted(number), ...
    ready = core.ready(clock.now())        # each effect is returned only once
    network.send(ready.messages)           # first, so that a leader replicates while it writes
    disk.submit(ready.write)               # report completion with Persisted
    store.restore(ready.installed)         # a received snapshot comes before the entries
    store.apply(ready.committed)

A member is identified by its *instance*, the id of its data directory. Its *incarnation* counts the starts of
its process.

- `election`, `election_timeout`, `priority`: who campaigns, when, and who wins
- `leader`, `follower`, `quorum`: log replication
- `lease`, `read_index`: leader lease, leader stickiness and linearizable reads
- `configuration`, `leadership_transfer`: membership changes and leadership transfer
- `snapshot_transfer`, `disk_health`: compaction, InstallSnapshot, full and hung disks
- `core_state`, `log`: the state that these modules share
- `role_state`: the state that only a candidate or a leader has
- `inputs`, `messages`, `wire_format`: types and their encoding

raftctl/GUARANTEES.md explains where the core departs from the paper, and why that is safe.
"""
