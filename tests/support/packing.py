"""Runs packed programs on the Python versions installed on this machine."""

import os
import subprocess
import sys
from pathlib import Path


def run(*command, cwd, path="", **extra):
    # Other interpreters must use their own bytecode cache, not ours.
    omitted = ("PYTHONPATH", *["PYTHONPYCACHEPREFIX"] * (command[0] != sys.executable))
    environment = {name: value for name, value in os.environ.items() if name not in omitted}
    environment.update(PYTHONDONTWRITEBYTECODE="1", **({"PYTHONPATH": str(path)} if path else {}), **extra)
    return subprocess.run(
        [str(arg) for arg in command], cwd=cwd, env=environment, capture_output=True, timeout=60, check=False
    )


def pythons():
    """Return the other Pythons of this machine by version."""
    found = {}
    for path in [*Path.home().glob(".pyenv/versions/*/bin/python3"), *Path("/usr/bin").glob("python3.*")]:
        if path.name.endswith("config"):
            continue
        done = run(path, "-c", "import sys; print('%d.%d' % sys.version_info[:2])", cwd="/")
        if done.returncode == 0:
            found.setdefault(tuple(map(int, done.stdout.split(b"."))), path)
    return found


OTHERS = pythons()
NEW = {version: path for version, path in OTHERS.items() if version >= (3, 9)}
