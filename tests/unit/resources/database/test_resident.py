"""The long-lived process of a built-in agent, played by a shell script."""

from __future__ import annotations

import contextlib
import itertools
import signal

import pytest

from raftctl.failover.database.agent_protocol import AgentAnswer, AgentCall
from raftctl.failover.database.scheduler import POSITION_TIMEOUT_NS
from raftctl.resources.database.resident import ResidentAgent, ResidentCall
from raftctl.util.event_loop import Loop
from raftctl.util.quantities import MILLISECOND, SECOND

# A call's promotion says what to do. An answer's line has the numbers of all calls that the process has read.
AGENT = r"""
while read -r call; do
    number=${call#*: } && number=${number%%,*} && seen=${seen:+$seen }$number
    case $call in
    *'"hang"'*) held=$number; continue ;;
    *'"exit"'*) echo 'out of memory' >&2; exit 3 ;;
    *'"babble"'*) echo 'not an answer'; continue ;;
    *'"fail"'*) failed=true ;;
    *) failed=false ;;
    esac
    for each in $held $number; do
        echo "{\"number\": $each, \"line\": \"$seen\", \"hasFailed\": $failed, \"isReplaying\": true}"
    done
    held=
done
"""


class Caller:
    """Does what the driver does for its agents. `outcomes` are by the number of the call."""

    def __init__(self):
        self.loop = Loop()
        self.agents = []
        self.outcomes = {}
        self.answers = []
        self.groups = []
        self._numbers = itertools.count(1)

    def _find_agent(self):
        if not (self.agents and self.agents[-1].is_usable):
            self.agents.append(ResidentAgent(self.loop, ("sh", "-c", AGENT), lambda line: None))
        return self.agents[-1]

    def start(self, verb, behavior="", *, is_gated=False, timeout_ns=None):
        number = next(self._numbers)

        def ended(outcome):
            assert number not in self.outcomes
            self.outcomes[number] = outcome

        request = AgentCall(number, verb, behavior)
        call = ResidentCall(
            self._find_agent, request, self.answers.append, self.loop, lambda line: None, ended
        )
        call.start((), {}, "", timeout_ns, self.groups.append if is_gated else None)
        self.loop.run_once()
        return call

    def outcome(self, number):
        deadline_ns = self.loop.now() + 60 * SECOND
        while number not in self.outcomes:
            assert self.loop.now() < deadline_ns
            self.loop.after(MILLISECOND, lambda: None)
            self.loop.run_once()
            self.agents = [agent for agent in self.agents if not agent.reap()]
        return self.outcomes[number]

    def poll(self):
        """Return the calls that the current process has read, including this one."""
        self.start("position")
        return self.outcome(max(self.outcomes, default=0) + 1).line

    def close(self):
        for agent in self.agents:
            agent.close()
            agent._process.wait()
        self.loop.close()


@pytest.fixture
def caller():
    with contextlib.closing(Caller()) as made:
        yield made


def test_one_process_answers_all_calls_even_after_a_failure(caller):
    assert caller.poll() == "1"
    assert caller.outcomes[1].succeeded and caller.answers == [AgentAnswer(1, "1", is_replaying=True)]
    caller.start("promote", "fail")
    assert not caller.outcome(2).succeeded
    assert caller.poll() == "1 2 3"


def test_p10_promote_is_sent_once_and_only_after_its_gate_opens(caller):
    call = caller.start("promote", is_gated=True)
    assert caller.groups == [caller.agents[0].group]
    caller.start("position")
    assert caller.outcome(2).line == "2"
    call.proceed()
    call.proceed()
    assert caller.outcome(1).succeeded
    assert caller.poll() == "2 1 3"


def test_p10_a_promote_that_is_killed_at_its_gate_is_never_sent(caller):
    caller.poll()
    call = caller.start("promote", is_gated=True)
    call.kill("interrupted")
    call.proceed()
    assert not caller.outcome(2).succeeded
    assert caller.poll() == "1 3"


@pytest.mark.parametrize("verb", ["promote", "demote"])
def test_p10_an_interrupted_verb_ends_only_with_its_process(caller, verb):
    call = caller.start(verb, "hang")
    process = caller.agents[0]._process
    call.terminate("interrupted")
    outcome = caller.outcome(1)
    assert (outcome.succeeded, outcome.was_killed, process.returncode) == (False, True, -signal.SIGKILL)
    assert caller.poll() == "2"


def test_a_verb_that_times_out_is_killed(caller):
    caller.start("demote", "hang", timeout_ns=20 * MILLISECOND)
    assert caller.outcome(1).was_killed
    assert caller.poll() == "2"


def test_an_abandoned_poll_keeps_the_process_and_its_late_answer_is_ignored(caller, monkeypatch):
    now_ns = caller.loop.now()
    with monkeypatch.context() as frozen:
        frozen.setattr(caller.loop, "now", lambda: now_ns)
        caller.start("position", "hang").kill("canceled")
    caller.start("demote")
    assert (caller.outcome(2).line, caller.outcome(1).succeeded) == ("1 2", False)
    assert [answer.number for answer in caller.answers] == [2]


def test_a_poll_that_times_out_replaces_the_process(caller, monkeypatch):
    call = caller.start("position", "hang")
    monkeypatch.setattr(caller.loop, "now", lambda: Loop.now() + POSITION_TIMEOUT_NS)
    call.kill("canceled")
    assert not caller.outcome(1).succeeded
    assert caller.poll() == "2"


def test_an_exit_fails_every_open_call_and_the_next_call_starts_a_process(caller):
    caller.start("promote", is_gated=True)
    caller.start("position", "exit")
    assert [caller.outcome(number).full_text for number in (1, 2)] == ["status 3: out of memory"] * 2
    assert caller.poll() == "3"


def test_output_that_is_no_answer_fails_the_call_and_not_the_supervisor(caller):
    caller.start("position", "babble")
    outcome = caller.outcome(1)
    assert not outcome.succeeded and "not an answer" in outcome.line
    assert caller.poll() == "2"


def test_a_process_that_cannot_be_created_fails_only_that_call(caller, monkeypatch):
    def refuse(*arguments, **options):
        raise BlockingIOError(11, "Resource temporarily unavailable")

    with monkeypatch.context() as full:
        full.setattr("subprocess.Popen", refuse)
        caller.start("position")
    assert not caller.outcome(1).was_spawned
    assert caller.poll() == "2"
