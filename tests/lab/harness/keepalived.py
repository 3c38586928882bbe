"""Runs keepalived on lab hosts, for comparison."""

from harness import repository
from harness.hosts import ETC, in_parallel

# Like raftctl, a host that returns does not take the address back.
CONFIG = """\
vrrp_instance beside {{
    state BACKUP
    nopreempt
    interface eth0
    virtual_router_id {router_id}
    {options}
    priority {priority}
    virtual_ipaddress {{
        {address}/32 dev eth0
    }}
}}
"""
# Intervals below a second need VRRP version 3.
TUNED_TIMERS = "version 3\n    advert_int 0.1"


def install(lab, hosts, address, *, is_tuned=False):
    """Install and start keepalived with `address` as its VIP. Raises CannotRun if it cannot be downloaded."""
    archive = repository.download(lab, hosts[0], ["keepalived"])

    def install_on(host):
        # Priorities differ, or two hosts could claim the address at once and stall clients for 5 s.
        config = CONFIG.format(
            priority=100 + hosts.index(host),
            address=address,
            router_id=address.rpartition(".")[2],
            options=TUNED_TIMERS if is_tuned else "",
        )
        lab.write(host, {"keepalived.conf": (config, 0o644)})
        repository.add(lab, host, archive)
        start = f"mv {ETC}keepalived.conf /etc/keepalived/ && systemctl enable --now keepalived && sync"
        repository.install(lab, host, "keepalived", then=start)

    in_parallel(install_on, hosts)
