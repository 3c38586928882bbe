"""The systemd units of `services`.

- `driver`, `systemctl`: starting, stopping and querying units
- `disks`: whether the disk of a mount unit is still mounted
- `freezer`: freezing a unit that is still stopping at its deadline (P6.4)
- `pid_files`: whether the daemon of a stopped unit runs outside it
- `dropins`, `guards`: the drop-ins and the flag file that keep a unit from starting on a standby (P6.7)
- `cycles`: the warning about an ordering cycle that a drop-in can close
"""
