"""A SAN-like disk shared by lab hosts, with a power switch for fencing.

The hosts share one kernel, so each gets its own loop device on the same file. The kernel then caches and
mounts the devices independently, as two separate kernels would.
"""

import fcntl
import os
import struct
import subprocess
import tempfile
import threading

from harness.hosts import expect
from harness.power_switch import FENCE, PowerSwitch, find

SIZE_BYTES = 256 << 20
NOBODY = (1 << 32) - 2  # the user to which NFS maps root (root squash)
EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = 2


class SharedDisk:
    """An empty ext4 disk with the same device name on each host. Also installs the fence script `off.sh`.

    Use as a context manager. Fails on exit if two hosts ever had the disk mounted at once.
    """

    def __init__(self, lab, hosts, name):
        self._lab = lab
        self._name = name
        self._path = os.path.join(lab.directory, "disk")
        self._devices = dict.fromkeys(hosts, "")
        self._power = threading.Lock()
        self._over = threading.Event()
        self._twice = False
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._switch = PowerSwitch(lab, self.switch_off)

    def __enter__(self):
        with open(self._path, "wb") as disk:
            disk.truncate(SIZE_BYTES)
        subprocess.run(["mkfs.ext4", "-q", "-E", f"root_owner={NOBODY}:{NOBODY}", self._path], check=True)
        for host in self._devices:
            self._devices[host] = subprocess.run(
                ["losetup", "--find", "--show", self._path], check=True, capture_output=True, text=True
            ).stdout.strip()
            self.plug(host)
            self._lab.write(host, {"off.sh": (FENCE, 0o755)})
        self._switch.__enter__()
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._over.set()
        self._switch.__exit__()
        self._thread.join(10)
        for device in self._devices.values():
            # The kernel defers this until the host has unmounted it.
            subprocess.run(["losetup", "--detach", device], check=True)
        expect(not self._twice, "two hosts had the disk mounted at once")

    def plug(self, host):
        """Create the host's device node. Required after each boot."""
        number = os.stat(self._devices[host]).st_rdev
        self._lab.run(
            host,
            f"mkdir -p {os.path.dirname(self._name)} && "
            f"mknod {self._name} b {os.major(number)} {os.minor(number)}",
            quiet=True,
        )

    def switch_off(self, host):
        """Cut the power of a host, if it is on, and discard its unsynced writes.

        The file system is temporarily mounted here too. Otherwise the shared kernel would flush it when the
        host's mount goes away.
        """
        with self._power, tempfile.TemporaryDirectory(dir=self._lab.directory) as directory:
            if not find(self._lab, host)[1]:
                return
            if not self._has_mounted(host):
                self._lab("kill", host)
                return
            subprocess.run(["mount", self._devices[host], directory], check=True)
            self._lab("kill", host)
            root = os.open(directory, os.O_RDONLY)
            fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
            os.close(root)
            subprocess.run(["umount", directory], check=True)

    def _has_mounted(self, host):
        return os.path.exists(f"/proc/fs/ext4/{os.path.basename(self._devices[host])}")

    def _watch(self):
        while not self._over.wait(0.02):
            self._twice = self._twice or all(map(self._has_mounted, self._devices))
