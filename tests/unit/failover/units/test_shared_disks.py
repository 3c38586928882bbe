"""Which mounts need proof, and that none starts before the record says so (P6.17)."""

from __future__ import annotations

import pytest

from raftctl.failover import model
from raftctl.failover.controller import Controller
from raftctl.failover.model import ClusterView, DisksFound, Kind, Op, Resource, Role
from raftctl.failover.units.shared_disks import DiskSurvey
from raftctl.failover.units.status import Activity, UnitStatus
from raftctl.resources.systemd.systemctl import parse_statuses
from raftctl.util.quantities import HOUR, SECOND

NAME = "srv.mount"
MOUNT = Resource(Kind.UNIT, NAME, 90 * SECOND)
STOPPED = UnitStatus(device="/dev/sdb1", after=("-.mount", "network.target"))
ACTIVE = STOPPED._replace(active=Activity.ACTIVE)
ROOT = UnitStatus(Activity.ACTIVE, device="/dev/sda1")


def observe(survey, status):
    assert set(survey.find_needed({NAME: status})) <= {"-.mount"}
    survey.observe({NAME: status}, {"-.mount": ROOT}, is_complete=True)
    return survey.mounts


@pytest.mark.parametrize(
    ("properties", "needs_proof"),
    [
        ("What=/dev/sdb1 Type=ext4", True),
        ("What=UUID=12-ab", True),
        ("What=/dev/drbd0 Type=xfs", True),
        ("What=/dev/sdb1 Options=errors=remount-ro", True),
        ("What=/dev/sdb1 Options=ro,rw", True),
        ("What=/dev/sdb1 Options=noatime,ro", False),
        ("What=/dev/sdb1 Type=gfs2", False),
        ("What=/dev/sr0 Type=iso9660", False),
        ("What=nas:/srv Type=nfs", False),
        ("What=/srv/data Options=bind", False),
    ],
)
def test_p6_writable_mount_of_a_block_device_needs_proof(properties, needs_proof):
    lines = ["LoadState=loaded", "ActiveState=inactive", *properties.split()]
    assert bool(observe(DiskSurvey(), parse_statuses([NAME], lines)[NAME])) is needs_proof


def test_stopped_mount_costs_no_further_query():
    assert not DiskSurvey().find_needed({NAME: STOPPED})


def test_p6_mount_that_is_already_active_is_told_from_a_bind_mount():
    assert observe(DiskSurvey(), ACTIVE) == (NAME,)
    assert observe(DiskSurvey(), ACTIVE._replace(device=ROOT.device)) == ()


def test_p6_verdict_changes_only_while_the_mount_is_stopped():
    survey = DiskSurvey()
    assert observe(survey, STOPPED) == observe(survey, ACTIVE._replace(is_read_only=True)) == (NAME,)
    assert observe(survey, STOPPED._replace(device="")) == observe(survey, ACTIVE) == ()


def test_only_a_complete_survey_forgets_a_mount():
    survey = DiskSurvey()
    observe(survey, STOPPED)
    survey.observe({}, {}, is_complete=False)
    assert survey.mounts == (NAME,)
    survey.observe({}, {}, is_complete=True)
    assert survey.mounts == ()


class Leader:
    """A controller that has begun to start `MOUNT` under a record that needs no proof."""

    VIEW = ClusterView(Role.LEADER, term=2, record=20, delay_ns=HOUR, stop_limit_ns=9 * HOUR, last_record=20)

    def __init__(self, **settings):
        self.controller = Controller(model.Settings((MOUNT,), Resource(Kind.COMMAND, ""), SECOND, **settings))
        self.post(model.Recover("i1", None))
        self.post(model.NodeReady("i1"))
        assert self.post(self.VIEW) == [Op.START]

    def post(self, event):
        """Return the operations that follow `event`. The journal and the watchdog respond at once."""
        calls = []
        for action in self.controller.step(model.Now(SECOND, HOUR), event):
            if isinstance(action, model.WriteJournal):
                calls += self.post(model.JournalWritten())
            elif isinstance(action, model.WatchdogCall) and action.op is model.WatchdogOp.ARM:
                calls += self.post(model.WatchdogArmed(8))
            elif isinstance(action, model.Call):
                calls.append(action.op)
        return calls


def test_p6_mount_waits_until_the_record_needs_proof():
    leader = Leader()
    assert leader.post(DisksFound((NAME,), MOUNT)) == []
    assert leader.controller.report().disks == (NAME,)
    assert leader.post(leader.VIEW._replace(needs_proof=True)) == [Op.PROCEED]
    assert leader.post(model.Signal.TICK) == []


def test_p6_mount_that_waits_is_stopped_when_the_host_no_longer_leads():
    leader = Leader()
    leader.post(DisksFound((NAME,), MOUNT))
    assert leader.post(ClusterView(Role.STANDBY, needs_proof=True)) == [Op.STOP]


@pytest.mark.parametrize("settings", [{"watchdog": "/dev/watchdog"}, {"exclusive_disks": (NAME,)}])
def test_watchdog_or_an_exclusive_disk_needs_no_proof(settings):
    leader = Leader(**settings)
    assert leader.post(DisksFound((NAME,), MOUNT)) == [Op.PROCEED]
    assert leader.controller.report().disks == ()


def test_p6_exclusive_disk_exempts_no_other_mount():
    leader = Leader(exclusive_disks=("other.mount",))
    assert leader.post(DisksFound(("other.mount", NAME), MOUNT)) == []
