"""Gives lab hosts the command `raftctl` in each form in which it is distributed, and the secret.

The wheel is built with this machine's pip, which downloads setuptools and a pip for the hosts.
"""

import functools
import os
import shutil
import subprocess
import sys

from harness.hosts import RAFTCTL, SECRET, TOP, CannotRun

# Form → the command that installs it, from the packed file or from /opt/files.tar.
INSTALL = {
    "zipapp": f"{RAFTCTL} pack --compile -o /usr/local/bin/raftctl",
    "deb": f"{RAFTCTL} pack --deb -o /opt/raftctl.deb && dpkg -i /opt/raftctl.deb",
    "checkout": "ln -s /opt/files/raftctl.py /usr/local/bin/raftctl",
    "wheel": "cd /opt/files && python3 -m venv --without-pip /opt/raftctl && "
    '/opt/raftctl/bin/python "$(ls pip-*.whl)/pip" install --no-index raftctl-*.whl && '
    "ln -s /opt/raftctl/bin/raftctl /usr/local/bin/ && cp -rs /opt/raftctl/share/man /usr/local/share/",
}
_SOURCES = ("LICENSE", "README.md", "man", "pyproject.toml", "raftctl", "raftctl.py", "units")


def install(lab, host, form):
    """Install `form` on one host. Not thread-safe."""
    lab.copy_program(host)
    if form in ("checkout", "wheel"):
        lab("push", _archive(lab.directory, form), f"{host}:/opt/")
        lab.run(host, "mkdir /opt/files && tar -xf /opt/files.tar -C /opt/files --no-same-owner", quiet=True)
    lab.run(host, f"{INSTALL[form]} && sync", quiet=True)
    lab.write(host, {"secret": SECRET})


@functools.cache
def files(directory, form):
    """Return a directory with a copy of this checkout, or with the wheels of raftctl and pip."""
    checkout = os.path.join(directory, "checkout")
    os.mkdir(checkout)
    subprocess.run(["cp", "-R", *_SOURCES, checkout], cwd=TOP, check=True)
    if form != "wheel":
        return checkout
    wheels = os.path.join(directory, "wheels")
    if subprocess.call([sys.executable, "-m", "pip", "wheel", "--quiet", "-w", wheels, checkout, "pip"]):
        raise CannotRun("pip cannot build the wheel")
    return wheels


@functools.cache
def _archive(directory, form):
    """Return the path of files.tar, which holds `files`."""
    return shutil.make_archive(os.path.join(directory, "files"), "tar", files(directory, form))
