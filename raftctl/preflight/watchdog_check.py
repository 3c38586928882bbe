"""Rules about the "watchdog" key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftctl import ipc
from raftctl.config import installed_unit
from raftctl.config.schema import NodeConfig
from raftctl.net.permissions import find_user
from raftctl.preflight.site import Manager, Service, Site
from raftctl.resources import watchdog_device
from raftctl.resources.settings import controller_settings


def check_device(site: Site) -> Iterable[str]:
    """Report an unusable device, if a resource needs it."""
    return () if _has_only_vips(site.node) else _inspect(site.service, site.node)


def check_idle_device(site: Site) -> Iterator[str]:
    """Report an unusable device that only a `lead` command would need."""
    if _has_only_vips(site.node):
        for text in _inspect(site.service, site.node):
            yield f"{text}; while it is unusable, a raftctl lead command would take the VIPs down"


def _has_only_vips(node: NodeConfig) -> bool:
    resources = controller_settings(node).resources
    # Without any resources in the file, "watchdog" can only be meant for `lead` commands.
    return bool(resources) and all(each.traits.expires_with_lease for each in resources)


def _inspect(service: Service, node: NodeConfig) -> Iterator[str]:
    if node.watchdog is None:
        return
    settings = controller_settings(node)
    is_ours = service.holds_watchdog
    if is_ours is None:
        # The default data directory depends on the user, so the caller's may not be the service's.
        _, unit = installed_unit.find_unit(node.path)
        is_ours = any(map(ipc.has_supervisor, (node.data_dir, *installed_unit.data_dirs_of(unit))))
    user = find_user(service.user or "root") if service.manager is Manager.SYSTEM else None
    why = watchdog_device.inspect(node.watchdog, settings.watchdog_timeout_s, is_ours=is_ours, user=user)
    if why:
        yield f'"watchdog": {why}; see: raftctl help watchdog'
