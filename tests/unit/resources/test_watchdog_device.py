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


@pytest.mark.parametrize("status, expected", [("32", True), ("48", True), ("16", False), (None, False)])
def test_only_the_boot_status_proves_a_reset(driver, status, expected):
    if status:
        (driver.sysfs / "bootstatus").write_text(status + "\n")
    assert watchdog_device.has_fired(os.devnull) == expected
    assert not watchdog_device.has_fired(str(driver.sysfs / "missing"))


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
    assert (inspect(os.devnull, 8, is_ours=True) is None) == (name == "state")


@pytest.mark.parametrize("name, limit", [("min_timeout", "9\n"), ("max_timeout", "7\n")])
def test_a_timeout_beyond_the_limits_in_sysfs_is_refused_without_opening_the_device(driver, name, limit):
    (driver.sysfs / name).write_text(limit)
    assert inspect(os.devnull, 8, is_ours=True)
    with pytest.raises(WatchdogError):
        arm(os.devnull, 8)
    assert not driver.calls


def test_a_device_with_a_short_limit_is_no_reason_to_lower_the_delay(driver):
    """The next leader would no longer wait for a slow stop."""
    (driver.sysfs / "max_timeout").write_text("7\n")
    assert "lower" not in inspect(os.devnull, 8)


@pytest.mark.parametrize("name", ["min_timeout", "max_timeout"])
@pytest.mark.parametrize("limit", [b"8\n", b"0\n", b"", b"\xff", None])
def test_a_limit_that_is_met_or_zero_or_unreadable_is_no_obstacle(driver, name, limit):
    if limit is None:
        (driver.sysfs / name).mkdir()  # unreadable even for root
    else:
        (driver.sysfs / name).write_bytes(limit)
    assert inspect(os.devnull, 8) is None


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
        problem = inspect(os.devnull, 8, user=pwd.struct_passwd(("someone", "", uid, gid, "", "", "")))
    assert (problem is None) == is_usable
    assert is_usable or "at every boot" in problem  # /dev does not keep a mode across a reboot
