"""Virtual IP addresses (P6.8).

- `driver`, `process`: the driver, and the process that holds the addresses
- `interfaces`, `probe`: whether this host can hold a VIP, and whether another host still does
- `placement`: which of two networks each VIP is on
- `presence`: whether the kernel still has the addresses that were added
- `unmanaged`: adding and removing addresses without a lease, for `raftctl emergency`
- `netlink`, `arp`, `connections`: setting addresses, announcing them, and resetting their TCP connections
"""
