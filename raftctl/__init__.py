"""raftctl: a Raft daemon and command-line tool for failover, using only the standard library.

`raftctl.connect()` returns a client for the local daemon; see raftctl(3).

Each package is a layer; `tests/unit/project/test_structure.py` lists the imports allowed between them. Start
reading at `raftctl/raft/__init__.py` (the contract of the core), then `raftctl/cluster/node.py`, then
`raftctl/server/loop.py`.
"""

import sys

TYPE_CHECKING = False  # see util/errors.py
if TYPE_CHECKING:
    from raftctl.client import Client, CompareFailed, Item, NothingChanged, Unavailable, connect
    from raftctl.util.errors import OutcomeUnknown, RaftctlError

__all__ = [
    "Client",
    "CompareFailed",
    "Item",
    "NothingChanged",
    "OutcomeUnknown",
    "RaftctlError",
    "Unavailable",
    "connect",
]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import the client on first use, so that `raftctl state` stays fast."""
        if name not in __all__:
            raise AttributeError(f"module 'raftctl' has no attribute {name!r}")
        from raftctl import client

        return getattr(client, name)

    # Another program that imports us from the zipapp may first use the client after an upgrade.
    if hasattr(__spec__.loader, "archive") and not hasattr(sys.modules.get("__main__"), "IS_RAFTCTL"):
        from raftctl.client import preload

        preload()
