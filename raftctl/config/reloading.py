"""Compares and updates a running node's configuration, and serializes it for the node process."""

from __future__ import annotations

import os
import pickle

from raftctl.config.loader import load_for_running
from raftctl.config.pending import PROCEDURES, AddedItems, PendingChanges
from raftctl.config.schema import FIELDS, KEYS, Applies, Config, NodeConfig, OnWitness, Sharing
from raftctl.config.vips import VirtualAddress
from raftctl.util.addresses import Address
from raftctl.version import __version__

# A pickled `NodeConfig` is read only by a program of the same release, with the same fields.
_FORM = " ".join((__version__, *NodeConfig._fields, *VirtualAddress._fields)).encode()


def _fields(applies: Applies) -> dict[str, str]:
    # What matters about "secretFile" is its content, not its path.
    return {
        "secrets" if key.field == "secret_file" else key.field: key.name
        for key in FIELDS
        if key.field and key.applies is applies
    }


# Field of `NodeConfig` → its key. A reload changes the fence script, but not whether it is required.
AT_RELOAD = {
    **_fields(Applies.ON_RELOAD),
    "follower_omits_required": "events",
    "follower_sets_timeout": "events",
}
AT_NEXT_START = {**_fields(Applies.ON_RESTART), "fence_is_required": "fence"}
# The loader clears these for a node with priority 0, so they come and go with that role, at a restart.
_CANDIDATE_KEYS = tuple(key.name for key in KEYS if key.on_witness is not OnWitness.KEPT)
# 2.0.0 has other defaults for these. Under another spelling, they are not compared with its values.
_COMPARED_AS = {name: f"{name} " for name in ("heartbeat", "election min", "election max")}


def shared_settings(node: NodeConfig) -> dict[str, str]:
    """Return key → value as text, for the keys that should be the same on the other members.

    Scripts are compared separately, by digest.
    """
    shared = (Sharing.ALL, Sharing.CANDIDATES) if node.priority else (Sharing.ALL,)
    keys = [key for key in KEYS if key.sharing in shared and (key.compared_as or key.format)]
    texts = ((_COMPARED_AS.get(key.name, key.name), (key.compared_as or key.as_text)(node)) for key in keys)
    return {name: text for name, text in texts if text is not None}


def compare(before: NodeConfig, after: NodeConfig) -> tuple[list[str], list[str]]:
    """Return the changed keys in two lists: those that a reload applies, and those that need a restart."""
    now, later = (
        [key for field, key in table.items() if getattr(before, field) != getattr(new, field)]
        for table, new in ((AT_RELOAD, update(before, after)), (AT_NEXT_START, after))
    )
    notations = set(before.ambiguous_keys) ^ set(update(before, after).ambiguous_keys)
    now += sorted(notations.difference(later))
    if _toggles_authentication(before, after):
        later.append("secretFile")
    if "priority" in later and (before.witness == before.address) != (after.witness == after.address):
        later[later.index("priority")] = "witness"  # the key that implies priority 0
    if "clusterNodes" in later and _servers(before) == _servers(after):
        later[later.index("clusterNodes")] = "witness"  # the loader adds it to that list
    return list(dict.fromkeys(now)), later


def _servers(node: NodeConfig) -> set[Address]:
    return {address for address in node.cluster_nodes if address != node.witness}


def find_changes(running: Config, edited: Config, before: NodeConfig, after: NodeConfig) -> PendingChanges:
    """Return the keys that differ between two versions of a file, for a node that is in both."""
    now, later = compare(before, after)
    if after.join is None and "join" in later:
        later.remove("join")  # the key has done its job
    if (running.log_file, running.log_level) != (edited.log_file, edited.log_level):
        now.append("logFile" if running.log_file != edited.log_file else "logLevel")
    if running.service_name != edited.service_name:
        later.append("serviceName")
    if len(running.nodes) != len(edited.nodes):
        later.append("nodes")
    return PendingChanges(
        reload=tuple(dict.fromkeys(now)),
        restart=tuple(key for key in later if key not in PROCEDURES),
        manual=tuple(key for key in later if key in PROCEDURES),
        new_key=_toggles_authentication(before, after) or not set(after.secrets[:1]) <= set(before.secrets),
        additions=_find_additions(before, after),
    )


def _find_additions(before: NodeConfig, after: NodeConfig) -> AddedItems:
    reloaded = update(before, after)
    scripts = [script for script in reloaded.scripts if script not in before.scripts]
    return AddedItems(
        units=tuple(unit for unit in reloaded.services if unit not in before.services),
        vips=tuple(vip.address for vip in reloaded.virtual_addresses if vip not in before.virtual_addresses),
        scripts=tuple(index for index, script in enumerate(after.scripts) if script in scripts),
    )


def update(before: NodeConfig, after: NodeConfig) -> NodeConfig:
    """Return the configuration `before` with those values of `after` that take effect at a reload."""
    changes = {field: getattr(after, field) for field in AT_RELOAD}
    if _toggles_authentication(before, after):
        del changes["secrets"]
    if bool(before.priority) != bool(after.priority):
        changes = {field: new for field, new in changes.items() if AT_RELOAD[field] not in _CANDIDATE_KEYS}
    # A reload may settle the notation of any key, but brings no ambiguity for a value that it leaves alone.
    possible = (*before.ambiguous_keys, *AT_RELOAD.values())
    changes["ambiguous_keys"] = tuple(key for key in after.ambiguous_keys if key in possible)
    return before._replace(**changes)


def reread(node: NodeConfig) -> NodeConfig:
    """Return what the file now says about the running `node`. Blocks on the disk; raises `UsageError`."""
    (found,) = load_for_running([node.address.host], node.path, environ=os.environ).find([node])
    return found


def serialize(node: NodeConfig) -> bytes:
    """Return `node` as the supervisor passes it to the node process. The result contains the secrets.

    Unlike JSON, a pickle holds a field of any type, and a path that is not valid UTF-8.
    """
    return _FORM + b"\n" + pickle.dumps(node)


def deserialize(data: bytes) -> NodeConfig | None:
    """Reverse `serialize`; return None if another release wrote `data`. Only for data from the supervisor."""
    form, _, pickled = data.partition(b"\n")
    return pickle.loads(pickled) if form == _FORM else None


def _toggles_authentication(before: NodeConfig, after: NodeConfig) -> bool:
    # Turning authentication on or off affects which addresses may be bound (P8), and the handshake.
    return bool(before.secrets) != bool(after.secrets)
