"""The systemd units of `services`.

- `driver`, `systemctl`: starting, stopping and querying units
- `dropins`, `guards`: the drop-ins and the flag file that keep a unit from starting on a standby (P6.7)
"""
