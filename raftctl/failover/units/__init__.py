"""The decisions about the systemd units of `services` (P6.7) and of the hooks (P6.19).

- `status`, `stop`: whether a unit has started, has failed or has stopped
- `order`, `shared_disks`: the order of the units, and which mounts need proof
- `freezing`, `keeper_terms`: what becomes of a unit that is not stopped in time (P6.4)
- `hook_scripts`, `hook_guard`: which units the hooks start and stop, and where those may start
"""
