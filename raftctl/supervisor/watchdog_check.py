"""Checks the key "watchdog" against this host, without opening the device."""

from __future__ import annotations

from raftctl.config import installed_unit
from raftctl.config.schema import NodeConfig
from raftctl.net.permissions import find_user
from raftctl.resources import watchdog_device
from raftctl.resources.settings import controller_settings


def why_unusable(node: NodeConfig, *, is_ours: bool = False) -> str:
    """Return why the daemon could not arm a device that it needs, or "". May block on a directory service.

    With `is_ours`, the daemon may have armed it already. Raises `UsageError` for an unknown user.
    """
    settings = controller_settings(node)
    resources = settings.resources
    # Without any resources in the file, the key can only be meant for `lead` commands.
    has_only_vips = resources and all(each.traits.expires_with_lease for each in resources)
    if node.watchdog is None or has_only_vips:
        return ""
    user = None
    if installed_unit.unit_of(node.path, node.service_name):
        user = find_user(installed_unit.service_user(node) or "root")
    why = watchdog_device.inspect(node.watchdog, settings.watchdog_timeout_s, is_ours=is_ours, user=user)
    return f'"watchdog": {why}; see: raftctl help watchdog' if why else ""
