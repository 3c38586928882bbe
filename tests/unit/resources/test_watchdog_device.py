"""The watchdog device, with /dev/null as the device node, and a fake sysfs and driver."""

import errno
import fcntl
import os
import pwd
import struct

import pytest

from raftctl.resources import watchdog_device
from raftctl.resources.watchdog_device import WatchdogError, arm, inspect

GET_SUPPORT, SET_OPTIONS, SET_TIMEOUT = 0, 4, 6


class FakeDriver:
    def __init__(self, sysfs):
        self.sysfs = sysfs
        self.options = 0x8180
        self.timeout_s = 10
        self.calls = []

    def ioctl(self, descriptor, request, argument):
        assert len(argument) == request >> 16 & 0xFF
        number = request & 0xFF
        self.calls.append(number)
        if number == GET_SUPPORT:
            return struct.pack("II32s", self.options, 0, b"")
        if number == SET_OPTIONS:
            return argument
        if self.timeout_s is None:
            raise OSError(errno.EINVAL, "Invalid argument")
        return struct.pack("i", self.timeout_s)


@pytest.fixture
def driver(tmp_path, monkeypatch):
    made = FakeDriver(tmp_path / "dev/char/1:3")
    made.sysfs.mkdir(parents=True)
    (made.sysfs / "nowayout").write_text("0\n")
    (made.sysfs / "state").write_text("inactive\n")
    monkeypatch.setattr(watchdog_device, "_SYSFS", str(tmp_path))
    monkeypatch.setattr(fcntl, "ioctl", made.ioctl)
    return made


def test_the_timeout_is_read_back(driver):
    device = arm(os.devnull, 8)
    device.feed()
    device.disarm()
    assert (device.timeout_s, driver.calls) == (10, [GET_SUPPORT, SET_TIMEOUT, SET_OPTIONS])


@pytest.mark.parametrize(
    "name, value", [("nowayout", "1"), ("nowayout", None), ("state", "active"), ("options", "0x8080")]
)
def test_a_device_that_sysfs_does_not_show_to_be_usable_is_not_armed(driver, name, value):
    if value is None:
        (driver.sysfs / name).unlink()
    else:
        (driver.sysfs / name).write_text(value)
    with pytest.raises(WatchdogError):
        arm(os.devnull, 8)
    assert not driver.calls
    assert (inspect(os.devnull, is_ours=True) is None) == (name == "state")


@pytest.mark.parametrize(
    "name, value", [("options", 0x8080), ("timeout_s", None), ("timeout_s", 7), ("timeout_s", 1637)]
)
def test_a_device_that_proves_unusable_once_open_is_disarmed(driver, name, value):
    setattr(driver, name, value)
    with pytest.raises(WatchdogError):
        arm(os.devnull, 8)
    assert driver.calls[-1] == SET_OPTIONS


@pytest.mark.parametrize("uid, gid, is_usable", [(0, 9, True), (5, 9, True), (9, 6, True), (9, 9, False)])
def test_the_user_of_the_service_needs_write_access(driver, monkeypatch, uid, gid, is_usable):
    device = os.stat_result((0o20660, 0, 0, 1, 5, 6, 0, 0, 0, 0), {"st_rdev": os.makedev(1, 3)})
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", lambda path: device)
        problem = inspect(os.devnull, user=pwd.struct_passwd(("someone", "", uid, gid, "", "", "")))
    assert (problem is None) == is_usable
