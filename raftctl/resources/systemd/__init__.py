"""The systemd units of `services`.

- `driver`, `systemctl`: starting, stopping and querying units
- `exits`, `kills`: noticing at once that a unit's process has exited, and that it was killed
- `hints`: whether a query could find anything new
- `disks`: whether the disk of a mount unit is still mounted
- `freezer`: freezing a unit that is still stopping at its deadline (P6.4)
- `keeper`, `keeper_file`, `keeper_renewal`: stopping the units if raftctl cannot (P6.4)
- `pid_files`, `logins`: whether a unit's daemon runs outside it
- `dropins`, `guards`: the drop-ins and the flag file that keep a unit from starting on a standby (P6.7)
- `hook_units`, `hook_flag`: the same for the units that the hooks start and stop (P6.19)
"""
