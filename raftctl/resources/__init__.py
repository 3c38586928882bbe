"""The drivers that start and stop resources, and the manager that connects them to the controller.

The drivers and the manager run on the supervisor's event loop and must not block. Some helpers do block, such
as those in `systemd/systemctl.py`, `systemd/dropins.py` and `vip/netlink.py`: while the loop runs, call them
from another thread or process. The decisions are in `raftctl.failover`.
"""
