"""Tells whether SELinux may be the cause of a "permission denied"."""

from __future__ import annotations

# A confined process may be denied /sys/fs/selinux, but it can read its own context; see proc(5).
CONTEXT_FILE = "/proc/self/attr/current"


def denial_hint() -> str:
    """Return advice about a denied access if SELinux confines this process, and otherwise ""."""
    try:
        with open(CONTEXT_FILE, encoding="ascii", errors="replace") as file:
            context = file.read().rstrip("\0\n")
    except OSError:
        return ""  # no security module labels processes
    # A context is user:role:type[:level]. AppArmor uses this file too, for "profile (mode)".
    fields = context.split(":")
    if len(fields) < 3 or " " in context or fields[2].startswith("unconfined"):
        return ""
    return f"SELinux may have denied access to this process ({fields[2]}); see: raftctl help selinux"
