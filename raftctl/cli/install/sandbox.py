"""The sandbox of a hardened service, which drops the privileges that it does not need (systemd.exec(5)).

Scripts inherit the sandbox, so a service with scripts keeps more of them.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from raftctl.cli.install.mailers import runs_mailer
from raftctl.config.interpreter import NODE_SUFFIXES
from raftctl.config.schema import NodeConfig
from raftctl.util.fs import is_below

# The restrictions that `--hardened` applies to every service.
_ALWAYS = (
    "ProtectKernelTunables=yes",
    "ProtectKernelModules=yes",
    "ProtectKernelLogs=yes",
    "ProtectControlGroups=yes",
    "ProtectClock=yes",
    "ProtectHostname=yes",
    "ProtectProc=invisible",
    "RestrictNamespaces=yes",
    "RestrictRealtime=yes",
    "RestrictSUIDSGID=yes",
    "LockPersonality=yes",
    "KeyringMode=private",
    "SystemCallArchitectures=native",
    "SystemCallFilter=@system-service",
    "SystemCallErrorNumber=EPERM",
    "UMask=0027",
)
_HOMES = ("/home", "/root", "/run/user")
_TEMPORARY = ("/tmp", "/var/tmp")
# AF_NETLINK: the resolver reads the addresses of the host.
_FAMILIES = "AF_UNIX AF_INET AF_INET6 AF_NETLINK"
# Needed for "vip", and for scripts that run `ip addr` and send gratuitous ARP.
VIP_CAPABILITIES = ("CAP_NET_ADMIN", "CAP_NET_RAW")
_NODE = ("node", "nodejs")
# Mail programs hand a message to a set-user-ID or set-group-ID helper, such as exim or postdrop, which writes
# to a spool that belongs to another user.
_MAIL_CAPABILITIES = ("CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_SETGID", "CAP_SETUID")
# systemd.exec(5): for a user other than root, these imply NoNewPrivileges=, which disables such helpers.
_IMPLY_NO_NEW_PRIVILEGES = (
    "PrivateDevices",
    "ProtectKernel",
    "ProtectClock",
    "ProtectHostname",
    "Restrict",
    "LockPersonality",
    "SystemCall",
    "MemoryDenyWriteExecute",
)
_LOW_PORTS = "CAP_NET_BIND_SERVICE"
_LOW_PORT = 1024


def build(nodes: Sequence[NodeConfig], files: Sequence[str], *, is_root: bool) -> tuple[list[str], list[str]]:
    """Return the sandbox directives of a hardened service, and warnings about their surprising effects.

    `files` are all paths that the service uses, except scripts. The caller adds ReadWritePaths=.
    """
    # Include the arguments: a script may be passed to an interpreter.
    scripts = [arg for node in nodes for _, script in node.scripts for arg in script.argv]
    at_home, temporary = (_below([*files, *scripts], directories) for directories in (_HOMES, _TEMPORARY))
    # Node.js generates machine code at run time.
    uses_jit = any(arg.endswith(NODE_SUFFIXES) or os.path.basename(arg) in _NODE for arg in scripts)
    moves_addresses = any(node.virtual_addresses for node in nodes) or (is_root and scripts)
    ports = [
        port
        for node in nodes
        for port in (node.address.port, node.command_port, node.http and node.http.port)
        if port
    ]
    capabilities = " ".join(
        [*([_LOW_PORTS] if min(ports) < _LOW_PORT else []), *(VIP_CAPABILITIES if moves_addresses else [])]
    )
    sends_mail = any(runs_mailer(node.alert.argv) for node in nodes if node.alert)
    bounding_set = " ".join(filter(None, (capabilities, *(_MAIL_CAPABILITIES if sends_mail else ()))))
    lines = [
        "# The sandbox also applies to scripts. If it breaks one, see: raftctl help svcinstall",
        "NoNewPrivileges=yes",
        *_device_access(nodes[0].watchdog),
        *_ALWAYS,
        # `strict` makes /run read-only, where scripts may write files.
        f"ProtectSystem={'full' if scripts else 'strict'}",
        # Exim changes to the home directory of a local recipient.
        f"ProtectHome={'read-only' if at_home or sends_mail else 'yes'}",
        "" if temporary else "PrivateTmp=yes",
        "" if uses_jit else "MemoryDenyWriteExecute=yes",
        f"RestrictAddressFamilies={_FAMILIES}{' AF_PACKET' if moves_addresses else ''}",
        f"CapabilityBoundingSet={bounding_set}",
        f"AmbientCapabilities={capabilities}" if capabilities and not is_root else "",
    ]
    kept = f" (they keep {' and '.join(VIP_CAPABILITIES)})" if is_root else ""
    warnings = [
        *(f"{path} is in a home directory, so home directories stay readable" for path in at_home),
        *(f"{path} is in a temporary directory, so the service gets no private /tmp" for path in temporary),
        "scripts run in the same sandbox: /usr, /boot and /etc are read-only, and they cannot use devices, "
        f"mount, run sudo or set the clock{kept}; units that they start are not affected; test them with "
        "systemctl restart, because raftctl hook test runs outside the sandbox"
        if scripts
        else "",
        "scripts get a private /tmp, which is deleted when the service stops"
        if scripts and not temporary
        else "",
        "MemoryDenyWriteExecute is omitted, because Node.js generates code at run time" if uses_jit else "",
    ]
    if sends_mail:
        omitted = ("NoNewPrivileges", *(() if is_root else _IMPLY_NO_NEW_PRIVILEGES))
        lines = [line for line in lines if not line.startswith(omitted)]
        lost = (
            "the service can change its user and bypass file permissions"
            if is_root
            else "the service loses the system call filter and the restrictions on devices, namespaces, "
            "socket types, executable memory, the kernel and the clock"
        )
        warnings.append(
            '"alert" sends mail, so the sandbox is much weaker: it allows set-user-ID programs and reading '
            f"home directories, and {lost}; to avoid that, use curl instead (raftctl help webhook)"
        )
    return list(filter(None, lines)), list(filter(None, warnings))


def _device_access(watchdog: str | None) -> list[str]:
    if watchdog is None:
        return ["PrivateDevices=yes"]
    # A private /dev would hide the watchdog. This policy denies the same devices, without hiding them.
    return ["DevicePolicy=closed", f"DeviceAllow={watchdog} rw"]


def _below(paths: Sequence[str], directories: Sequence[str]) -> list[str]:
    return [path for path in dict.fromkeys(paths) if is_below(path, directories)]
