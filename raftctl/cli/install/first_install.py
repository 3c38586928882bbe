"""What a first installation finds in place: units that already run, and VIPs that are in use."""

from __future__ import annotations

import time

from raftctl.cli import output
from raftctl.cli.install.systemd_host import SystemdHost, call_systemctl, remove_file
from raftctl.config.schema import NodeConfig
from raftctl.failover.journal import peek_journal
from raftctl.failover.model import Emergency
from raftctl.preflight.hazards import has_cluster_run
from raftctl.resources import emergency
from raftctl.resources.settings import configured_resources
from raftctl.resources.vip.interfaces import NoInterfaceError
from raftctl.resources.vip.unmanaged import find_holders
from raftctl.storage.datadir import read_journal
from raftctl.util.errors import UsageError


def hand_over(host: SystemdHost, node: NodeConfig) -> None:
    """Tell the daemon which of its units already run on this host (P6.16). Raises `RaftctlError`."""
    if peek_journal(read_journal(node.data_dir)).resources or emergency.read(node.data_dir).is_declared:
        return  # raftctl has started them
    units = [each for each in configured_resources(node) if each.traits.is_systemd_unit]
    names = [each.name for each in units]
    states = call_systemctl(host, ["is-active", "--", *names]).stdout.split() if units else []
    running = tuple(each for each, state in zip(units, states) if state not in ("inactive", "failed"))
    if not running:
        forget(node.data_dir)
        return
    handover = Emergency(running, time.time(), time.monotonic_ns(), is_handover=True)
    try:
        emergency.write(node.data_dir, handover)
    except OSError as error:
        raise output.not_written(emergency.path_of(node.data_dir), error) from None
    output.report(f"already running: {', '.join(handover.names)}; left alone until a host leads")


def forget(data_dir: str) -> None:
    """Withdraw a handover that no leader has completed. Raises `RaftctlError`."""
    if emergency.read(data_dir).is_handover:
        remove_file(emergency.path_of(data_dir))


def refuse_used_vips(node: NodeConfig) -> None:
    """Raise `UsageError` if another machine answers for a VIP of a cluster that has never run anything."""
    holders = {}
    for vip in node.virtual_addresses:
        try:
            holders.update(find_holders([vip]))
        except (OSError, NoInterfaceError):
            continue  # no evidence: probing needs root, and the preflight reports a missing interface
    # In this order, because a leader commits its record before it adds a VIP. If the cluster starts while
    # this host is being installed, the answer of its own leader therefore never counts.
    if holders and not has_cluster_run(node):
        used, mac = next(iter(holders.items()))
        raise UsageError(
            f'{node.path}: "vip": {used} is in use by the machine with MAC address {mac}; if that is '
            "this cluster's leader, let this host reach the members first (raftctl help firewall); otherwise "
            "choose an unused address; to take keepalived's, see: raftctl help cutover; if a router answers "
            "for unused addresses (proxy ARP), see: raftctl help install"
        )
