"""The decisions about the systemd units of `services` (P6.7).

- `status`, `stop`: whether a unit has started, has failed or has stopped
- `order`, `shared_disks`: the order of the units, and which mounts need proof
- `freezing`, `keeper_terms`: what becomes of a unit that is not stopped in time (P6.4)
"""
