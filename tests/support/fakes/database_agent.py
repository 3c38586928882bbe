"""A replicating database in a file, and its `replication` agent: this file, run as a program.

The databases of a test share a directory. A replica copies from its source whenever it is asked for its
position, and when the source is demoted. As hosts on loopback share an address, `follow` finds the source by
RAFTCTL_PROMOTION.
"""

# Each poll starts this program, so it imports only what is built in.
import fcntl
import marshal
import os
import sys
import time


class _Databases:
    """A context manager that provides name → state under a lock, and saves the changes."""

    def __init__(self, directory):
        self._path = os.path.join(directory, "databases")

    def __enter__(self):
        self._file = open(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644), "r+b")
        fcntl.flock(self._file, fcntl.LOCK_EX)
        self._found = marshal.loads(self._file.read() or marshal.dumps({}))
        return self._found

    def __exit__(self, kind, *_):
        with self._file:
            if kind is None:
                os.pwrite(self._file.fileno(), marshal.dumps(self._found), 0)


class FakeDatabase:
    """`writes` is the data. `verbs` lists every run of the agent except `position`.

    The switches are `is_linked`, `is_down`, and the lists `fails` and `hangs` of verbs.
    """

    def __init__(self, directory, name, writes=()):
        self._directory = str(directory)
        self._name = name
        with _Databases(self._directory) as found:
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
        with _Databases(self._directory) as found:
            return found[self._name][key]

    def set(self, **changes):
        with _Databases(self._directory) as found:
            found[self._name].update(changes)

    def write(self, value):
        """Return whether the database has accepted `value`."""
        with _Databases(self._directory) as found:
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
        copy = os.path.join(directory, f"copy-{os.urandom(4).hex()}")
        with open(copy, "w") as file:
            file.write(" | ".join(own["writes"]))
        print(copy)
    _replicate(found)
    if verb == "position":
        offset = "" if own["history"] in ("unknown", "empty") else f" {len(own['writes'])}"
        print(f"{own['role']} {own['history']}{offset}" + (f" pid={own['pid']}" if own["pid"] else ""))


def _main(name, verb, *host):
    directory = os.path.dirname(__file__)
    with _Databases(directory) as found:
        if verb != "position":
            found[name]["verbs"].append(verb + " discard" * bool(os.environ["RAFTCTL_DISCARD"]))
    while True:
        with _Databases(directory) as found:
            if verb not in found[name]["hangs"]:
                _run(found, found[name], verb, directory)
                return
        print("working", flush=True)
        time.sleep(0.2)


if __name__ == "__main__":
    _main(*sys.argv[1:])
