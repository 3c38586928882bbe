"""`once` with an in-memory cluster and a simulated clock. The commands that it starts are real."""

from __future__ import annotations

import json
import os
import shlex
import time

import pytest

from raftctl.cli.jobs import caller, once
from raftctl.cli.jobs.common import decode, encode
from raftctl.cli.main import main
from raftctl.client import CompareFailed, Item, KeySnapshot, Unavailable
from raftctl.failover.database.rules import DatabaseRole, UnfitReason
from raftctl.failover.units.status import UnitStatus
from raftctl.kv.jobs import JOB_PREFIX, Claim, JobRecord, Run
from raftctl.net.protocol import CommandError
from raftctl.observe.problems import ProblemCode, ProblemReport
from raftctl.observe.report import (
    DatabaseRow,
    FailureSummary,
    MemberReport,
    MemberRow,
    ReplicationSummary,
    ResourceSummary,
    StateReply,
    StatusReply,
)
from raftctl.util import cgroups
from raftctl.util.error_codes import ErrorCode
from raftctl.util.errors import OutcomeUnknown, Unreachable
from raftctl.util.exit_status import (
    CANNOT_EXECUTE,
    COMMAND_NOT_FOUND,
    INTERRUPTED_BY_CLUSTER,
    OWN_FAILURE,
    TIMED_OUT,
    USAGE,
)

KEY = JOB_PREFIX + "job"
START = 1_800_000_000  # 2027-01-15T08:00:00Z


class MemoryCluster:
    """Replaces both the `Client` and the `time` module of `once`. Time passes only while `once` waits."""

    gmtime, localtime, strftime = map(staticmethod, (time.gmtime, time.localtime, time.strftime))

    def __init__(self, directory):
        self.now = float(START)
        self.written_at = 0.0
        self.item = None
        self.leads = True
        self.is_down = False
        self.is_starting = False
        self.failures = ()
        self.units = self.down = ()
        self.node_pid = 0
        self.database = self.other_database = None
        self.events = []  # (seconds after START, function), in order
        self.faults = []  # each replaces one `put`, and gets a function that performs it
        self.puts = []
        self._starts = directory / "starts"
        self._starts.touch()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def close(self):
        pass

    def time(self):
        return self.now

    monotonic = time

    def sleep(self, seconds):
        """Advance the clock, but no further than to the next event."""
        self.now += seconds
        if self.events and START + self.events[0][0] <= self.now:
            after_s, event = self.events.pop(0)
            self.now = START + after_s
            event()

    def is_leader(self):
        return self.leads

    def status(self):
        problems = (ProblemReport("", code=ProblemCode.STARTING),) if self.is_starting else ()
        state = StateReply("LEADER" if self.leads else "CANDIDATE", pid=self.node_pid)
        resources = ResourceSummary(failures=self.failures, units=self.units, down=self.down)
        own = MemberRow(state.address, report=MemberReport(state.state, 1, 1, 1, state_ms=2000))
        members = own._replace(database=self.database), MemberRow("h2", database=self.other_database)
        replication = ReplicationSummary(serving=True)
        return StatusReply(
            state, members=members, problems=problems, resources=resources, replication=replication
        )

    def poll(self, key, *, prefix=False, since=None, wait_s=0.0, until_leader=False):
        if self.is_down:
            raise Unavailable(Unreachable("down"))
        if since and since.item == self.item and not (until_leader and self.leads):
            self.sleep(max(wait_s, 0.001))
        age_ms = int((self.now - self.written_at) * 1000)
        return KeySnapshot("", (self.item,) if self.item else (), {}, age_ms)

    def put(self, key, value, *, if_revision=None):
        def write():
            if if_revision not in (None, self.item.revision if self.item else 0):
                raise CompareFailed(CommandError(ErrorCode.COMPARE_FAILED, "changed"))
            self.store(value)

        self.puts.append((value, if_revision))
        return self.faults.pop(0)(write) if self.faults else write()

    def store(self, value):
        self.item = Item(KEY, value.encode(), self.item.revision + 1 if self.item else 1)
        self.written_at = self.now

    @property
    def record(self):
        return decode(JobRecord, self.item) if self.item else JobRecord()

    @property
    def starts(self):
        return len(self._starts.read_text())

    def claim_elsewhere(self, after_s=0, exit_status=0, extra_offset=0):
        at = START + after_s
        claim = Claim(f"h2-{at}", at, time.localtime(at).tm_gmtoff + extra_offset, "ZONE")
        run = Run(claim, 60, "h2", float(at), exit_status=exit_status)
        self.store(encode(self.record.with_claim(claim)._replace(run=run)))

    def heartbeat(self):
        run = self.record.run
        self.store(encode(self.record._replace(run=run._replace(heartbeats=run.heartbeats + 1))))

    def promote(self):
        self.leads = True
        self.is_down = False

    def finish_start(self):
        self.is_starting = False

    def once(self, *options, per="minute", then="true"):
        script = f"echo >> {self._starts}; {then}"
        return main(["once", "job", "--per", per, *options, "--", "sh", "-c", script])


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    fake = MemoryCluster(tmp_path)
    monkeypatch.delenv("RAFTCTL_EVENT", raising=False)
    monkeypatch.setattr(once, "time", fake)
    monkeypatch.setattr(once, "Client", lambda daemon: fake)
    monkeypatch.setattr(once.client, "find", lambda options: None)
    monkeypatch.setattr(once.client, "connect", lambda config, node: fake)
    return fake


def lose_request(write):
    raise OutcomeUnknown("no reply")


def lose_reply(write):
    write()
    raise OutcomeUnknown("no reply")


def listed(capfd):
    capfd.readouterr()
    assert main(["once", "--list", "--json"]) == 0
    (row,) = json.loads(capfd.readouterr().out)["jobs"]
    return row


def error_lines(capfd):
    return len(capfd.readouterr().err.splitlines())


def test_each_slot_runs_once_and_silently(cluster, capfd):
    assert (cluster.once(), cluster.once(), cluster.starts) == (0, 0, 1)
    cluster.sleep(60)
    assert (cluster.once(), cluster.starts) == (0, 2)
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize(("script", "status"), [("exit 7", 7), ("kill -9 $$", 137)])
def test_failed_command_passes_on_its_status_and_is_not_retried(cluster, capfd, script, status):
    assert (cluster.once(then=script), cluster.once(), cluster.starts) == (status, 0, 1)
    row = listed(capfd)
    assert (row["status"], row["exitStatus"], row.get("lastSuccess")) == ("failed", status, None)


def test_follower_waits_for_the_claim_and_exits_silently(cluster, capfd):
    cluster.leads = False
    cluster.events = [(30, cluster.claim_elsewhere)]
    assert (cluster.once(), cluster.starts, cluster.puts) == (0, 0, [])
    assert cluster.now == pytest.approx(START + 30, abs=1)
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("is_down", [False, True])
def test_waiter_that_becomes_leader_claims_the_slot_of_its_invocation(cluster, capfd, is_down):
    cluster.leads = False
    cluster.is_down = is_down
    cluster.events = [(45, cluster.promote)]
    assert (cluster.once(per="10s"), cluster.starts) == (0, 1)
    assert listed(capfd)["slot"] == "2027-01-15T08:00:00Z"


@pytest.mark.parametrize("is_down", [False, True])
def test_unclaimed_slot_is_reported_after_the_timeout(cluster, capfd, is_down):
    cluster.leads = False
    cluster.is_down = is_down
    assert (cluster.once(), cluster.starts, error_lines(capfd)) == (TIMED_OUT, 0, 1)
    assert cluster.now == pytest.approx(START + 60, abs=1)


def test_a_standby_is_not_told_to_force_an_unclaimed_job(cluster, capfd):
    """The job would run without its service, and the leader would skip the slot."""
    cluster.leads = False
    assert cluster.once() == TIMED_OUT
    message = capfd.readouterr().err
    assert "on the leader" in message and "--force" not in message


@pytest.mark.parametrize("fault", [lose_request, lose_reply])
def test_unknown_outcome_repeats_the_same_write_and_runs_once(cluster, fault):
    cluster.faults = [fault]
    assert (cluster.once(), cluster.starts) == (0, 1)
    assert cluster.puts[0] == cluster.puts[1]


@pytest.mark.parametrize("outcome", [lose_request, lambda write: write()])
def test_claim_that_loses_a_race_does_not_run(cluster, outcome):
    cluster.faults = [lambda write: (cluster.claim_elsewhere(), outcome(write))]
    assert (cluster.once(), cluster.starts, cluster.record.run.host) == (0, 0, "h2")


def test_claim_that_is_never_confirmed_does_not_run(cluster, capfd):
    cluster.faults = [lose_reply] + [lose_request] * 1000
    assert (cluster.once(), cluster.starts, error_lines(capfd)) == (TIMED_OUT, 0, 1)


def test_slot_is_skipped_and_consumed_while_the_previous_run_is_alive(cluster, capfd):
    cluster.claim_elsewhere(-60, exit_status=None)
    cluster.events = [(2, cluster.heartbeat)]
    assert (cluster.once(), error_lines(capfd)) == (INTERRUPTED_BY_CLUSTER, 1)
    assert (cluster.once(), cluster.starts) == (0, 0)
    row = listed(capfd)
    assert (row["status"], row["host"], row["skippedSlot"]) == ("running", "h2", "2027-01-15T08:00:00Z")


@pytest.mark.parametrize("timeout", ["60", "1"])
def test_run_whose_host_has_just_died_blocks_nothing(cluster, timeout):
    cluster.claim_elsewhere(-60, exit_status=None)
    assert (cluster.once("--timeout", timeout), cluster.starts) == (0, 1)


def test_silent_run_is_unknown_and_keeps_its_slot(cluster, capfd):
    cluster.claim_elsewhere(exit_status=None)
    cluster.sleep(11)
    assert (listed(capfd)["status"], cluster.once(), cluster.starts) == ("unknown", 0, 0)


@pytest.mark.parametrize("other", [{"after_s": 1_000_000}, {"after_s": -1, "extra_offset": 3600}])
def test_future_claim_or_other_zone_is_an_error_until_a_forced_run(cluster, capfd, other):
    cluster.claim_elsewhere(**other)
    assert (cluster.once(per="day"), cluster.starts, error_lines(capfd)) == (OWN_FAILURE, 0, 1)
    assert (cluster.once("--force", per="day"), cluster.once(per="day"), cluster.starts) == (0, 0, 1)


def test_force_runs_now_on_any_host(cluster):
    cluster.leads = False
    cluster.claim_elsewhere(exit_status=None)
    assert (cluster.once("--force"), cluster.starts, cluster.now) == (0, 1, START)


def test_force_does_not_reopen_slots_claimed_by_a_slightly_faster_clock(cluster):
    for after_s in range(1, 11):
        cluster.claim_elsewhere(after_s)
    assert (cluster.once("--force", per="1s"), cluster.starts) == (0, 1)
    cluster.sleep(10)
    assert (cluster.once(per="1s"), cluster.starts) == (0, 1)


def test_late_run_does_not_list_a_later_slot_as_skipped(cluster, capfd):
    cluster.leads = False
    cluster.events = [(10, lambda: cluster.claim_elsewhere(10)), (11, cluster.promote)]
    assert (cluster.once(per="10s"), cluster.starts) == (0, 1)
    assert listed(capfd).get("skippedSlot") is None


def test_result_is_recorded_after_a_lost_write(cluster, capfd):
    cluster.faults = [lambda write: write(), lose_request]
    assert cluster.once() == 0
    row = listed(capfd)
    assert (row["name"], row["status"], row["durationS"]) == ("job", "succeeded", 0)
    assert row["lastSuccess"] == "2027-01-15T08:00:00Z"
    assert main(["once", "--list"]) == 0
    cells = capfd.readouterr().out.splitlines()[1].split()
    assert cells[:6] == ["job", "2027-01-15", "08:00:00", "UTC", row["host"], "succeeded"]


@pytest.mark.parametrize("races", [False, True], ids=["before the read", "between the read and the write"])
@pytest.mark.parametrize("update", ["heartbeat", "result"])
def test_heartbeat_or_result_never_overwrites_a_later_claim(cluster, monkeypatch, tmp_path, update, races):
    later = []
    done = tmp_path / "done"

    def claim_later_slot():
        cluster.claim_elsewhere(60, exit_status=None)
        later.append(cluster.record)
        done.touch()

    if races:
        cluster.faults = [lambda write: write(), lambda write: (claim_later_slot(), write())]
    else:
        cluster.faults = [lambda write: (write(), claim_later_slot())]
    monkeypatch.setattr(once.jobs, "HEARTBEAT_S", 0.001 if update == "heartbeat" else 60)
    wait = f"until sleep 0.02; test -e {shlex.quote(str(done))}; do :; done"
    assert cluster.once(then=wait if update == "heartbeat" else "true") == 0
    assert [cluster.record._replace(last_success=None)] == later


ODD_RUN = encode(Run(Claim("a", START, 0, "UTC"), period_s=0, host="h1", started=START))


@pytest.mark.parametrize(
    "value",
    [
        "[]",
        '{"lastSuccess": 1e300}',
        '{"lastSuccess": 1e999}',
        '{"lastSuccess": NaN}',
        f'{{"run": {ODD_RUN}}}',
        '{"claims": [{"id": "a", "at": -99999999999999999, "utcOffset": 0, "zone": "UTC"}]}',
    ],
)
def test_invalid_record_is_reported(cluster, capfd, value):
    cluster.store(value)
    assert (cluster.once(), cluster.starts, error_lines(capfd)) == (OWN_FAILURE, 0, 1)


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ("a/b --per day -- true", USAGE),
        ("--per day -- true", USAGE),
        ("job -- true", USAGE),
        ("job --per 7min -- true", USAGE),
        ("job --per day", USAGE),
        ("job --per day true", USAGE),
        ("job --list", USAGE),
        ("job --per day -- no-such-command", COMMAND_NOT_FOUND),
        ("job --per day -- /", CANNOT_EXECUTE),
        ("job --per day -- ./script", CANNOT_EXECUTE),
    ],
)
def test_bad_arguments_get_one_line_and_consume_nothing(
    cluster, capfd, monkeypatch, tmp_path, arguments, status
):
    (tmp_path / "script").write_text("#!/no/such/interpreter\n")
    (tmp_path / "script").chmod(0o700)
    monkeypatch.chdir(tmp_path)
    assert (main(["once", *arguments.split()]), error_lines(capfd), cluster.puts) == (status, 1, [])


# --- on a replica

PRIMARY = DatabaseRow(DatabaseRole.PRIMARY)
FIT = DatabaseRow(DatabaseRole.REPLICA)
LAGGING = FIT._replace(unfit=UnfitReason.LAGGING)


@pytest.mark.parametrize(
    "own, other, starts",
    [(FIT, PRIMARY, 1), (PRIMARY, FIT, 0), (PRIMARY, LAGGING, 1), (LAGGING, PRIMARY, 0), (None, PRIMARY, 0)],
)
def test_a_fit_replica_runs_the_job_and_the_leader_only_if_there_is_none(cluster, own, other, starts):
    cluster.database, cluster.other_database, cluster.leads = own, other, own is PRIMARY
    cluster.events = [(3, cluster.claim_elsewhere)]
    assert (cluster.once("--on", "replica"), cluster.once("--on", "replica"), cluster.starts) == (
        0,
        0,
        starts,
    )


def test_the_leader_runs_the_job_if_the_replica_fails_before_its_claim(cluster):
    cluster.database, cluster.other_database = PRIMARY, FIT
    cluster.events = [(3, lambda: setattr(cluster, "other_database", None))]
    assert (cluster.once("--on", "replica"), cluster.starts) == (0, 1)
    assert round(cluster.record.run.started - START) == 3


def test_a_replica_without_the_cron_line_is_reported(cluster, capfd):
    cluster.database, cluster.other_database = PRIMARY, FIT
    assert (cluster.once("--on", "replica"), cluster.starts) == (TIMED_OUT, 0)
    assert "run the same command on each server" in capfd.readouterr().err


# --- jobs that need the resources


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize(("ready_s", "started_s"), [(20, 20), (90, 55)])
def test_job_that_waited_for_a_failover_waits_for_the_resources(cluster, is_down, ready_s, started_s):
    cluster.leads, cluster.is_down, cluster.is_starting = False, is_down, True
    cluster.events = [(3, cluster.promote), (ready_s, cluster.finish_start)]
    assert (cluster.once(), cluster.starts) == (0, 1)
    assert round(cluster.record.run.started - START) == started_s


def test_job_waits_for_a_unit_that_the_last_host_is_retrying(cluster):
    cluster.down = ("web.service",)
    cluster.events = [(20, lambda: setattr(cluster, "down", ()))]
    assert cluster.once() == 0 and round(cluster.record.run.started - START) == 20


def test_job_waits_for_the_resources_if_the_failover_ends_during_its_first_read(cluster, monkeypatch):
    def slow_poll(*args, **options):
        cluster.promote()
        return MemoryCluster.poll(cluster, *args, **options)

    monkeypatch.setattr(cluster, "poll", slow_poll)
    cluster.leads, cluster.is_starting = False, True
    cluster.events = [(20, cluster.finish_start)]
    assert cluster.once() == 0 and round(cluster.record.run.started - START) == 20


@pytest.mark.parametrize(("failures", "timeout", "started_s"), [(1, "60", 40), (6, "60", 3), (6, "200", 40)])
def test_job_runs_without_failing_resources_if_a_backoff_could_lose_it(cluster, failures, timeout, started_s):
    cluster.leads, cluster.is_starting = False, True
    cluster.failures = (FailureSummary(count_=failures),)
    cluster.events = [(3, cluster.promote), (40, cluster.finish_start)]
    assert (cluster.once("--timeout", timeout), cluster.starts) == (0, 1)
    assert round(cluster.record.run.started - START) == started_s


def test_job_is_left_to_the_next_leader_if_the_start_fails(cluster, monkeypatch):
    def demote():
        cluster.leads = False
        return MemoryCluster.status(cluster)

    monkeypatch.setattr(cluster, "status", demote)
    cluster.leads = False
    cluster.events = [(3, cluster.promote), (9, cluster.claim_elsewhere)]
    assert (cluster.once(), cluster.starts) == (0, 0)


def test_job_on_a_leader_that_is_still_starting_waits_for_the_resources(cluster):
    cluster.is_starting = True
    cluster.events = [(8, cluster.finish_start)]
    assert (cluster.once(), cluster.starts, round(cluster.record.run.started - START)) == (0, 1, 8)


@pytest.mark.parametrize("faults", [[], [lose_request]])
def test_job_of_a_hook_is_part_of_the_start_and_does_not_wait(cluster, monkeypatch, faults):
    monkeypatch.setenv("RAFTCTL_EVENT", "start")
    cluster.leads, cluster.is_starting, cluster.faults = False, True, list(faults)
    cluster.events = [(3, cluster.promote)]
    assert (cluster.once(), cluster.starts, round(cluster.record.run.started - START)) == (0, 1, 3)


def test_job_of_a_hook_that_lost_its_environment_does_not_wait(cluster):
    cluster.is_starting, cluster.node_pid = True, os.getpid()  # so this process's parent is the supervisor
    assert (cluster.once(), cluster.record.run.started) == (0, START)


@pytest.mark.parametrize(
    ("cgroup", "started_s"),
    [
        ("0::/system.slice/app.service", 0),
        ("0::/system.slice/app.service/payload", 0),
        ("3:cpu:/\n1:name=systemd:/system.slice/app.service", 0),
        ("0::/system.slice/database.service", 0),  # listed by its alias
        ("0::/system.slice/migrate.service", 0),  # pulled in
        ("0::/system.slice/cron.service", 8),
        ("0::/user.slice/user-0.slice/session-4.scope", 8),
    ],
)
def test_job_does_not_wait_for_the_unit_that_invokes_it(cluster, monkeypatch, tmp_path, cgroup, started_s):
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text(cgroup + "\n")
    statuses = {"app.service": UnitStatus(), "db.service": UnitStatus(alias_of="database.service")}
    above = {"migrate.service": ["app.service"], "cron.service": ["multi-user.target"]}
    monkeypatch.setattr(cgroups, "PROC", str(tmp_path))
    monkeypatch.setattr(
        caller.systemctl, "query", lambda units: {unit: statuses.get(unit, UnitStatus()) for unit in units}
    )
    monkeypatch.setattr(caller.systemctl, "find_dependents", lambda unit: [unit, *above.get(unit, [])])
    cluster.is_starting, cluster.units = True, tuple(statuses)
    cluster.events = [(8, cluster.finish_start)]
    assert (cluster.once(), round(cluster.record.run.started - START)) == (0, started_s)


@pytest.mark.parametrize(
    ("age_s", "triggers", "started_s"),
    [(1, (), 0), (1, ("app.socket",), 0), (3, (), 8), (1, ("app.timer",), 8)],
)
def test_job_of_a_unit_that_a_hook_has_started_does_not_wait(
    cluster, monkeypatch, tmp_path, age_s, triggers, started_s
):
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text("0::/system.slice/app.service\n")
    status = UnitStatus(start_began_ns=(START - age_s) * 10**9, triggers=triggers)
    monkeypatch.setattr(cgroups, "PROC", str(tmp_path))
    monkeypatch.setattr(caller.systemctl, "query", lambda units: {"app.service": status})
    monkeypatch.setattr(caller.systemctl, "find_dependents", lambda unit: [unit])
    cluster.is_starting = True  # for 2 s so far
    cluster.events = [(8, cluster.finish_start)]
    assert (cluster.once(), round(cluster.record.run.started - START)) == (0, started_s)


def test_standby_needs_the_command_only_if_no_host_claims_the_slot(cluster, capfd):
    argv = ["once", "job", "--per", "day", "--", "no-such-command"]
    cluster.leads = False
    assert (main(argv), error_lines(capfd)) == (COMMAND_NOT_FOUND, 1)
    assert cluster.now >= START + 60
    cluster.claim_elsewhere()
    assert (main(argv), error_lines(capfd)) == (0, 0)


def test_command_may_appear_with_the_resources(cluster, tmp_path):
    def mount():
        (tmp_path / "job").symlink_to("/bin/true")
        cluster.finish_start()

    cluster.leads, cluster.is_starting = False, True
    cluster.events = [(3, cluster.promote), (9, mount)]
    assert main(["once", "job", "--per", "day", "--", str(tmp_path / "job")]) == 0
    assert cluster.record.run.exit_status == 0
