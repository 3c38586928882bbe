"""When the active host promises to halt, and how it takes that back (P6.20)."""

import pytest
from support.in_memory.controller import COMMANDS, Host

from raftctl.config import schema
from raftctl.failover import follower_hook, model, promise
from raftctl.failover.causes import Cause, Reason
from raftctl.failover.model import DATABASE, Kind, PromiseChecked, Resource, Script, State
from raftctl.failover.promise import SHORTEST_NS, WITHDRAWN_NS
from raftctl.failover.units.keeper_terms import PromiseTerms, Terms, renew
from raftctl.resources.settings import controller_settings
from raftctl.util.addresses import Address
from raftctl.util.quantities import MILLISECOND, SECOND

AGENT = Script(("/etc/raftctl/redis-agent",), SECOND)
PRIMARY = Resource(Kind.REPLICATION, DATABASE, 30 * SECOND, AGENT)
VIP = Resource(Kind.VIP, "10.0.0.50", SECOND)
UNIT = Resource(Kind.UNIT, "app.service")
HOOKS = Resource(Kind.SCRIPT, "hooks", SECOND, None, Script(("/follower",), SECOND))
TERMS = PromiseTerms(promise.HALT_NS, (VIP.name,))


def serve(*resources, **settings):
    host = Host(*resources or (PRIMARY, VIP), **{"builtin_agent": AGENT, **settings})
    host.settle()
    host.lead()
    host.settle()
    host.post(PromiseChecked(is_kept=True))
    return host


@pytest.mark.parametrize(
    ("resources", "delay_ms", "promise_ms"),
    [
        ((PRIMARY, VIP), 3000, 900),
        ((PRIMARY,), 3000, 900),
        ((PRIMARY, VIP), 3001, 0),
        ((PRIMARY._replace(start=Script(("/custom",), SECOND)), VIP), 1000, 0),
        ((PRIMARY, VIP, UNIT), 3000, 0),
        ((PRIMARY, VIP, UNIT), 2000, 2000),
        ((VIP, UNIT), 1000, 1000),
        ((VIP, UNIT), 500, 900),
        ((VIP, HOOKS), 1000, 0),
        ((UNIT,), 1000, 0),
        ((VIP,), 3000, 0),
    ],
)
def test_p6_a_host_promises_what_its_resources_need(resources, delay_ms, promise_ms):
    host = serve(*resources, takeover_delay_ns=delay_ms * MILLISECOND)
    assert (host.report.state, host.report.promise_ns) == (State.RUNNING, promise_ms * MILLISECOND)


def test_p6_a_host_with_a_watchdog_promises_nothing():
    settings = model.Settings((), COMMANDS, SECOND, watchdog="/dev/watchdog", builtin_agent=AGENT)
    assert promise.find_shortest((PRIMARY, VIP), settings) == WITHDRAWN_NS


def test_p6_only_an_agent_of_this_program_is_trusted_to_be_prompt():
    node = schema.NodeConfig("/c", Address("h1", 8089), replication=schema.Replication(AGENT))
    assert controller_settings(node).builtin_agent is None
    assert schema.TAKEOVER_DELAY_NS == promise.LONGEST_DELAY_NS


@pytest.mark.parametrize("promise_ms", [900, 1000, 2410])
def test_p6_the_keeper_leaves_demote_its_time_even_with_a_slow_clock(promise_ms):
    made = promise.Promise()
    made.enforced_ns = promise_ms * MILLISECOND
    assert made.halt_after_ns >= promise.HALT_NS
    assert (made.halt_after_ns + 600 * MILLISECOND) * 1.1 <= made.enforced_ns


def test_p6_a_promise_is_reported_only_once_a_keeper_enforces_it():
    host = Host(PRIMARY, VIP, builtin_agent=AGENT)
    host.settle()
    host.lead()
    host.settle()
    assert (host.controller.leased_units.promise, host.report.promise_ns) == (TERMS, 0)
    host.post(PromiseChecked(is_kept=False))
    assert host.report.promise_ns == 0
    host.post(PromiseChecked(is_kept=True))
    assert host.report.promise_ns == SHORTEST_NS


def test_p6_a_promise_is_withdrawn_for_good_when_its_keeper_dies():
    host = serve()
    for is_kept in False, True:
        host.post(PromiseChecked(is_kept))
        assert (host.controller.leased_units.promise, host.report.promise_ns) == (TERMS, WITHDRAWN_NS)


def test_p6_a_promise_is_withdrawn_under_a_record_that_needs_proof():
    host = serve()
    host.see(needs_proof=True)
    assert host.report.promise_ns == WITHDRAWN_NS


@pytest.mark.parametrize("added", [UNIT, COMMANDS], ids=["unit", "lead"])
def test_p6_what_needs_longer_starts_only_once_the_withdrawal_is_committed(added):
    host = serve()
    if added is UNIT:
        host.reload(PRIMARY, VIP, UNIT)
    else:
        host.post(model.CommandsChanged(1))
    # A record without a promise proves nothing, since the first one may still be on its way.
    for committed_ns in 0, SHORTEST_NS:
        host.see(promise_ns=committed_ns)
        assert (host.take(), host.controller.leased_units.promise) == ([], TERMS)
    assert host.report.promise_ns == WITHDRAWN_NS
    host.see(promise_ns=WITHDRAWN_NS)
    assert (host.take(), host.controller.leased_units.promise) == ([f"start {added.name}"], None)


def test_p6_an_added_vip_is_in_the_terms_when_it_starts():
    host = serve()
    host.reload(PRIMARY, VIP, VIP._replace(name="10.0.0.51"))
    assert host.take() == ["start 10.0.0.51"]
    assert host.controller.leased_units.promise.vips == (VIP.name, "10.0.0.51")


def test_p6_a_pause_takes_the_promise_out_of_the_terms_until_the_resume():
    host = serve()
    host.see(pause_index=20, paused=True)
    host.settle()
    assert not renew(Terms(promise=TERMS), 0, SECOND, host.controller.leased_units, {}).is_in_force
    host.see(pause_index=21, paused=False)
    assert host.controller.leased_units.promise == TERMS


def test_p6_the_promise_of_a_dead_supervisor_stays_in_the_terms_until_the_stop_is_complete():
    host = Host(PRIMARY, VIP, journal=serve().journal)
    assert renew(Terms(promise=TERMS), 0, 0, host.controller.leased_units, {}).promise == TERMS
    host.settle()
    assert renew(Terms(promise=TERMS), 0, 0, host.controller.leased_units, {}).promise is None


def test_p6_under_a_promise_demote_does_not_wait_for_the_vip():
    host = serve()
    host.demote(lease=False)
    assert host.take() == [f"stop {VIP.name}", f"stop {DATABASE}"]


def fail_demote(*, lease):
    host = serve()
    host.demote(lease=lease)
    host.complete(VIP)
    host.complete(PRIMARY, Cause(Reason.STOP_FAILED, DATABASE, "the agent was killed"))
    assert host.report.state is State.STOP_FAILED
    return host


def terms_of(host, now_ns=0, lease_ns=0):
    return renew(Terms(promise=TERMS), now_ns, lease_ns, host.controller.leased_units, {})


def test_p6_the_keeper_repeats_a_failed_demote_as_soon_as_the_lease_has_ended():
    terms = terms_of(fail_demote(lease=False), now_ns=SECOND)
    assert (terms.groups, terms.promise) == (((DATABASE,),), TERMS)
    assert terms.stop_at_ns == terms.lease_end_ns + terms.patience_ns
    assert terms_of(fail_demote(lease=True), lease_ns=SECOND).stop_at_ns > SECOND


@pytest.mark.parametrize("cause", ["commit", "pause", "emergency"])
def test_p6_the_keeper_spares_a_database_that_has_failed_to_stop_after_a(cause):
    host = fail_demote(lease=False)
    if cause == "commit":
        host.see(last_record=host.report.record, last_stop_failed=True)
    elif cause == "pause":
        host.see(pause_index=20, paused=True)
    else:
        host.post(model.Emergency((PRIMARY, VIP), 1.0, 1))
    assert not terms_of(host).is_in_force


def test_p6_a_failed_demote_does_not_make_the_keeper_kill_a_supervisor_that_runs_the_follower_hook():
    host = serve(PRIMARY, HOOKS, follower=model.FollowerHook(follower_hook.identify(HOOKS.stop)))
    host.demote(lease=False)
    host.wait(3)
    host.complete(PRIMARY, Cause(Reason.STOP_FAILED, DATABASE, "the agent was killed"))
    terms = terms_of(host, now_ns=SECOND)
    assert terms.hooks and terms.groups == ((DATABASE,),) and terms.silent_at_ns > SECOND
