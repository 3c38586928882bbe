"""How `deploy` reads the commands that it runs on a host, who may read its files, and when it is done."""

import contextlib
import os
import pwd
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
from support.paths import TOP

from raftctl.cli import output
from raftctl.cli.deploy import host_steps
from raftctl.cli.deploy.messages import CONFIG, Conclude, SiteFile
from raftctl.failover.database.rules import AgentKind, DatabaseRole, UnfitReason
from raftctl.failover.database.sync_state import SyncMode
from raftctl.observe.report import (
    DatabaseRow,
    MemberReport,
    MemberRow,
    ReplicationSummary,
    StateReply,
    StatusReply,
)
from raftctl.util.errors import RaftctlError, TimedOut

COMMAND = f"""
import sys
sys.path.insert(0, {str(TOP)!r})
from raftctl.cli import main, output
from raftctl.util.errors import RaftctlError

def run(arguments):
    output.line("wrote a file", output.BY_HAND)
    output.report("next, run: this", output.BY_HAND)
    output.line("enabled {{a result}}")
    output.report("wrote /a/warning")
    raise RaftctlError("it failed; twice", hint="fix it")

main.run = run
sys.exit(main.main([]))
"""


def run(hidden):
    said = []
    with pytest.raises(RaftctlError) as caught:
        host_steps._run([sys.executable, "-S", "-c", COMMAND], said.append, hidden)
    return said, str(caught.value)


def test_topics_and_fields_decide_what_is_shown_whatever_the_words(monkeypatch):
    monkeypatch.setenv(output.DEPLOY_VARIABLE, "1")
    said, error = run([output.BY_HAND])
    assert said == ["enabled {a result}", "wrote /a/warning", "it failed; twice; fix it"]
    assert error == "it failed; twice"


def test_the_text_of_a_program_without_topics_is_passed_on():
    said, error = run([output.BY_HAND])
    assert said[:2] == ["wrote a file", "raftctl: next, run: this"]
    assert error == said[-1] == "raftctl: it failed; twice; fix it"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
@pytest.mark.parametrize("has_new_user", [False, True])
def test_a_service_whose_user_is_set_in_a_dropin_can_read_a_private_file(tmp_path, monkeypatch, has_new_user):
    user = pwd.getpwnam("nobody")
    (tmp_path / "data").mkdir()
    os.chown(tmp_path / "data", user.pw_uid, 0)
    monkeypatch.setattr(host_steps, "ETC", str(tmp_path))
    loaded = SimpleNamespace(user=None, nodes=[SimpleNamespace(data_dir=str(tmp_path / "data"))])
    staged = SimpleNamespace(loaded=loaded, secret_name="", hides_config=True, has_new_user=has_new_user)
    host_steps.StepRunner(staged, print)._write_file(CONFIG, SiteFile(b"{}"))
    found = (tmp_path / CONFIG).stat()
    assert (found.st_mode & 0o777, found.st_gid) == ((0o600, 0) if has_new_user else (0o640, user.pw_gid))


REPLICA = DatabaseRow(DatabaseRole.REPLICA, agent=AgentKind.BUILTIN)


@pytest.mark.parametrize(
    ("mode", "replica", "is_done"),
    [
        (SyncMode.SYNCHRONOUS, REPLICA, True),
        (SyncMode.SYNCHRONOUS, REPLICA._replace(unfit=UnfitReason.NOT_SYNCED), False),
        (SyncMode.MIXED, REPLICA, False),
        (SyncMode.MIXED, REPLICA._replace(agent=AgentKind.CUSTOM), True),
        (SyncMode.MIXED, None, True),
    ],
)
def test_deploy_succeeds_only_once_the_replicas_are_as_synchronous_as_they_can_be(
    monkeypatch, mode, replica, is_done
):
    primary = MemberRow(
        "h1",
        report=MemberReport("LEADER", 1, 1, 1, has_workload=False),
        database=REPLICA._replace(role=DatabaseRole.PRIMARY),
    )
    members = primary, MemberRow("h2", database=replica)
    status = StatusReply(StateReply("LEADER"), members, replication=ReplicationSummary(mode=mode))
    monkeypatch.setattr(host_steps, "_wait_until", lambda condition, _: condition(status))
    for name in "_run", "mark_outdated", "host_state":
        monkeypatch.setattr(host_steps, name, mock.MagicMock())
    with contextlib.nullcontext() if is_done else pytest.raises(TimedOut):
        host_steps.conclude(Conclude(("h1",)), print)
