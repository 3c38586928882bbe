"""The problem table, and the sanitizing of reports from peers."""

from __future__ import annotations

import re
import shlex

import pytest

from raftctl.observe.problems import Problem, ProblemCode, ProblemReport, Severity
from raftctl.observe.report import read_peer_report
from raftctl.util.addresses import parse
from raftctl.util.refusals import Refusal, RefusalReason


def test_every_row_renders_and_is_named_after_its_value():
    for name, code in ProblemCode.__members__.items():
        rendered = Problem(code, "h1", detail="{x}", peer=parse("tcp://h2:8089")).render()
        assert code.value == name.lower() and rendered.problem.startswith("h1: ")
        assert (rendered.code, rendered.critical) == (code, code.severity is Severity.CRITICAL)


def test_the_hint_for_a_vip_outside_the_local_subnets_does_not_advise_an_interface():
    """Behind a router, "dev" would clear the problem, but no client would reach the VIP."""
    hint = Problem(ProblemCode.INTERFACE_DOWN, detail="10.0.0.50 is not in a local subnet").render().hint
    assert hint.endswith("raftctl help subnets") and '"dev"' not in hint


def test_a_hint_that_asks_for_an_edit_and_apply_names_deploy_first():
    """`deploy` refuses a host whose files were edited by hand."""
    hints = {code: code.hint.partition("raftctl apply") for code in ProblemCode}
    assert [
        code for code, (before, found, _) in hints.items() if before and found and "deploy" not in before
    ] == []


def test_a_code_from_a_newer_release_keeps_its_message_and_severity():
    sent = {"problem": "new", "critical": True, "code": "from_the_future"}
    assert read_peer_report(ProblemReport, sent) == ProblemReport("new", None, True, ProblemCode.OTHER)


@pytest.mark.parametrize(
    "sent, expected",
    [(r"srv-a\x2db.mount", r"srv-a\x2db.mount"), ("a\n\x1b[2J", "a??[2J"), ("$(x) `y`", "?(x) ?y?")],
)
def test_peer_text_is_sanitized_but_keeps_backslashes(sent, expected):
    assert read_peer_report(ProblemReport, {"problem": sent}).problem == expected


def test_commands_in_hints_quote_names():
    name = "x;reboot"
    fields = {"subject": name, "detail": name, "transfer_to": name, "peer": parse("tcp://h2:8089")}
    hints = [Problem(code, name, **fields).render().hint for code in ProblemCode]
    hints += [Refusal(reason, name).hint for reason in RefusalReason]
    command = r"(?:(?:raftctl|systemctl) (?!on )[a-z]+(?: confirm| --lost)?|flush to) ('?x;reboot'?)"
    assert set(re.findall(command, "\n".join(hints))) == {shlex.quote(name)}
