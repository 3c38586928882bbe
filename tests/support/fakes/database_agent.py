"""A replicating database in a JSON file, and its `replication` agent: this file, run as a program.

The databases of a test share a directory. A replica copies from its source whenever it is asked for its
position, and when the source is demoted. As hosts on loopback share an address, `follow` finds the source by
RAFTCTL_PROMOTION.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import sys
import time


@contextlib.contextmanager
def _databases(directory):
    """Yield name → state under a lock, and save the changes."""
    path = os.path.join(directory, "databases.json")
    with open(f"{path}.lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        found = {}
        with contextlib.suppress(FileNotFoundError), open(path) as file:
            found = json.load(file)
        yield found
        with open(f"{path}.new", "w") as file:
            json.dump(found, file)
        os.rename(f"{path}.new", path)


class FakeDatabase:
    """`writes` is the data. `verbs` lists every run of the agent except `position`.

    The switches are `is_linked`, `is_down`, and the lists `fails` and `hangs` of verbs.
    """

    def __init__(self, directory, name, writes=()):
        self._directory = str(directory)
        self._name = name
        with _databases(self._directory) as found:
            found[name] = {
                "role": "replica",
                "history": "unknown" if writes else "empty",
                "writes": list(writes),
                "promotion": "",
                "follows": "",
                "pid": 0,
                "verbs": [],
                "is_linked": True,
                "is_down": False,
                "fails": [],
                "hangs": [],
            }

    @property
    def agent(self):
        """The value of "run". Root runs only scripts that nobody else can change, so this is a copy."""
        path = os.path.join(self._directory, "agent.py")
        if not os.path.exists(path):
            with open(__file__) as source, open(path, "w") as copy:
                copy.write(source.read())
            os.chmod(path, 0o644)
        return [sys.executable, "-S", path, self._name]

    def __getitem__(self, key):
        with _databases(self._directory) as found:
            return found[self._name][key]

    def set(self, **changes):
        with _databases(self._directory) as found:
            found[self._name].update(changes)

    def write(self, value):
        """Return whether the database has accepted `value`."""
        with _databases(self._directory) as found:
            own = found[self._name]
            is_writable = own["role"] == "primary" and not own["is_down"]
            own["writes"] += [value] * is_writable
            return is_writable

    def restart(self):
        """Keep the data, and forget the role and the position."""
        self.set(role="replica", history="unknown", follows="", promotion="", is_down=False)


def _replicate(found):
    sources = {
        each["promotion"]: each for each in found.values() if each["promotion"] and not each["is_down"]
    }
    for each in found.values():
        source = sources.get(each["follows"])
        if source and each["is_linked"] and not each["is_down"]:
            each.update(history=source["history"], writes=list(source["writes"]))


def _run(found, own, verb, directory):
    promotion = os.environ["RAFTCTL_PROMOTION"]
    if verb in own["fails"] or (own["is_down"] and verb != "demote"):
        sys.exit(f"cannot {verb}")
    if verb == "promote":
        history = own["history"] if own["role"] == "primary" else promotion
        own.update(role="primary", history=history, promotion=promotion, follows="")
    elif verb == "demote":
        own["role"] = "replica"
    elif verb == "follow":
        own.update(follows=promotion, promotion="")
    elif verb == "save":
        own["follows"] = ""
        copy = os.path.join(directory, f"copy-{os.urandom(4).hex()}.json")
        with open(copy, "w") as file:
            json.dump(own["writes"], file)
        print(copy)
    _replicate(found)
    if verb == "position":
        offset = "" if own["history"] in ("unknown", "empty") else f" {len(own['writes'])}"
        print(f"{own['role']} {own['history']}{offset}" + (f" pid={own['pid']}" if own["pid"] else ""))


def _main(name, verb, *host):
    directory = os.path.dirname(__file__)
    with _databases(directory) as found:
        if verb != "position":
            found[name]["verbs"].append(verb + " discard" * bool(os.environ["RAFTCTL_DISCARD"]))
    while True:
        with _databases(directory) as found:
            if verb not in found[name]["hangs"]:
                _run(found, found[name], verb, directory)
                return
        print("working", flush=True)
        time.sleep(0.2)


if __name__ == "__main__":
    _main(*sys.argv[1:])
