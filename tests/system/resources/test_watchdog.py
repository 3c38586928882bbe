"""The `watchdog` key on a real daemon, with a fake driver. tests/lab/watchdog uses a real one."""

from __future__ import annotations

import itertools
import os

import pytest
from support.after_stop import after_stop
from support.live import cluster
from support.live.cluster import Cluster, wait_for

DEVICE = "/dev/zero"
# A sitecustomize module, which redirects the device to the file "calls", and sysfs to its own directory.
FAKE_DRIVER = f"""
import fcntl, os, struct, sys
sys.path.insert(0, {cluster.TOP!r})
from raftctl.resources import watchdog_device

watchdog_device._SYSFS = os.path.dirname(__file__)
calls = os.path.join(os.path.dirname(__file__), "calls")
real_open, real_ioctl = os.open, fcntl.ioctl

def fake_open(path, *args, **options):
    if path != {DEVICE!r}:
        return real_open(path, *args, **options)
    descriptor = real_open(calls, os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, b" open ")
    return descriptor

def fake_ioctl(descriptor, request, *args):
    if request >> 8 & 0xFF != ord("W"):
        return real_ioctl(descriptor, request, *args)
    name = ["getsupport", "", "", "", "setoptions", "", "settimeout"][request & 0xFF]
    if name == "getsupport":
        return struct.pack("II32s", 0x8180, 0, b"")
    os.write(descriptor, (" %s=%d " % (name, *struct.unpack("i", args[0]))).encode())
    return args[0]

os.open, fcntl.ioctl = fake_open, fake_ioctl
"""
ARM = ["open", "settimeout=25"]  # the takeover delay plus 5 s
DISARM = ["V", "setoptions=1"]  # magic close, and WDIOS_DISABLECARD


class Device:
    """Records the calls to the driver, and the runs of the hooks among them."""

    def __init__(self, directory):
        number = os.stat(DEVICE).st_rdev
        self.sysfs = directory / f"dev/char/{os.major(number)}:{os.minor(number)}"
        self.sysfs.mkdir(parents=True)
        (self.sysfs / "nowayout").write_text("0\n")
        (self.sysfs / "state").write_text("inactive\n")
        (directory / "sitecustomize.py").write_text(FAKE_DRIVER)
        self._calls = directory / "calls"
        self._calls.touch()
        self.stop_fails = directory / "stop-fails"

    def hooks(self):
        start = 'echo " start " >> "$0"'
        stop = 'echo " stop " >> "$0"; test ! -e "$1"'
        return {
            "leader": ["/bin/sh", "-c", start, str(self._calls)],
            "follower": {
                "run": ["/bin/sh", "-c", stop, str(self._calls), str(self.stop_fails)],
                "required": True,
            },
        }

    def calls(self):
        """Return the calls without the feeds, and with a retried one only once."""
        return [call for call, _ in itertools.groupby(self._calls.read_text().replace("\0", " ").split())]

    def feed_count(self):
        return self._calls.read_text().count("\0")


@pytest.fixture
def device(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "driver"))
    monkeypatch.setattr(cluster, "PROGRAM", cluster.WITH_SITE)
    return Device(tmp_path / "driver")


@pytest.fixture
def host(tmp_path, device):
    with Cluster(tmp_path, 1, watchdog=DEVICE, events=device.hooks(), **{"takeover delay": "20 s"}) as alone:
        yield alone.hosts[0]


def wait_until_running(host):
    wait_for(lambda: host.request("status").get("resources", {}).get("state") == "running", host.log_text)


def test_p6_watchdog_is_armed_and_fed_from_before_the_start_until_after_the_stop(host, device):
    (device.sysfs / "state").write_text("active\n")  # another program holds it
    host.start()
    wait_for(
        lambda: host.request("status").get("resources", {}).get("eligibility") == "unhealthy", host.log_text
    )
    assert device.calls() == []

    (device.sysfs / "state").write_text("inactive\n")
    wait_until_running(host)
    assert device.calls() == [*ARM, "start"]
    before = device.feed_count()
    wait_for(lambda: device.feed_count() >= before + 2, "the watchdog is fed")
    assert host.stop() == 0
    assert device.calls() == [*ARM, "start", "stop", *DISARM]


@pytest.mark.parametrize("has_stopped", [True, False])
def test_p6_after_stop_disarms_the_watchdog_only_once_the_resources_have_stopped(host, device, has_stopped):
    """Even opening the device would postpone the reset."""
    host.start()
    wait_until_running(host)
    host.kill()
    feeds = device.feed_count()
    if not has_stopped:
        device.stop_fails.touch()
    after_stop(host)
    assert device.calls() == [*ARM, "start", "stop", *(["open", *DISARM] if has_stopped else [])]
    assert device.feed_count() == feeds
