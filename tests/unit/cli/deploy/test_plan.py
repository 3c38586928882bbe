"""The refusals of a deployment, and the order of its steps."""

from unittest import mock

import pytest
from support.keys import KEY_A, KEY_B, KEY_C

from raftctl.cli.deploy import command, plan
from raftctl.cli.deploy.messages import HostChange, HostSurvey
from raftctl.failover.database.agent_protocol import SettingsPlan
from raftctl.util.errors import RaftctlError, TimedOut, UsageError
from raftctl.version import __version__

HOSTS = ("h1", "h2", "h3")


def addresses(*hosts):
    return tuple(f"tcp://{host}:8089" for host in hosts)


ALL = addresses(*HOSTS)
MEMBER = HostSurvey(KEY_A.pem, "c1", ALL, ALL, ALL, is_running=True, deployment="old", base="older")
RELOAD = HostChange(writes=("config.json",), applies=True, version=__version__)
RESTART = RELOAD._replace(restarts=True)


def cluster(**others):
    """h2 is active. None skips a host."""
    facts = {"h1": MEMBER, "h2": MEMBER._replace(is_active=True), "h3": MEMBER, **others}
    return {host: each for host, each in facts.items() if each}


def everywhere(facts, **fields):
    return {host: each._replace(**fields) for host, each in facts.items()}


def render(steps):
    return [f"{step.kind.name} {' '.join(step.hosts)}{' moves' * step.moves}" for step in steps]


def deploy(change, facts=None, deployment="new", **others):
    facts = facts or cluster()
    return render(plan.plan_deployment(facts, {host: others.get(host, change) for host in facts}, deployment))


def between(steps):
    assert (steps[0], steps[-1]) == ("SAVE h1 h2 h3", "FINISH h1 h2 h3")
    return steps[1:-1]


def test_a_first_installation_starts_all_hosts_at_once():
    assert between(deploy(RELOAD, dict.fromkeys(HOSTS, HostSurvey()))) == ["START h1 h2 h3"]


def test_nothing_is_planned_if_nothing_has_changed():
    assert deploy(HostChange(), deployment="old") == []


def test_a_cluster_that_has_the_files_is_only_recorded():
    assert between(deploy(HostChange())) == []


def test_a_reload_is_tried_on_the_active_host_first():
    assert between(deploy(RELOAD)) == ["TRY h2", "APPLY h1 h3"]


def test_an_edit_of_only_the_databases_settings_runs_no_apply():
    change = RELOAD._replace(settings=SettingsPlan(writes=("postgresql.conf",)))
    assert between(deploy(change, h3=HostChange())) == ["RELOAD h1 h2", "TRY h2", "APPLY h1"]
    assert between(deploy(change._replace(has_only_settings=True), h3=HostChange())) == ["RELOAD h1 h2"]


@pytest.mark.parametrize("change", [RESTART, HostChange(upgrades=True), RESTART._replace(upgrades=True)])
def test_the_active_host_restarts_last_and_once(change):
    assert between(deploy(change)) == ["RESTART h1", "RESTART h3", "RESTART h2 moves"]


def test_an_addition_is_tried_before_any_host_restarts():
    steps = between(deploy(RESTART._replace(has_trial=True)))
    assert steps == ["TRY h2", "RESTART h1", "RESTART h3", "RESTART h2 moves"]


def test_an_older_package_cannot_reload_without_restarting():
    change = RESTART._replace(has_trial=True, is_foreign=True, version="2.0.0")
    assert between(deploy(change)) == ["RESTART h1", "RESTART h3", "RESTART h2 moves"]


def test_an_upgrade_precedes_an_addition():
    steps = between(deploy(RELOAD._replace(has_trial=True, upgrades=True)))
    assert steps == ["UPGRADE h1", "UPGRADE h3", "UPGRADE h2 moves", "TRY h2", "APPLY h1 h3"]


def test_an_upgrade_in_place_moves_nothing_and_precedes_an_edit():
    change = RELOAD._replace(upgrades=True)
    steps = between(deploy(change, h2=change._replace(previous="/usr/local/bin/raftctl")))
    assert steps == ["UPGRADE h1", "UPGRADE h3", "UPGRADE h2", "TRY h2", "APPLY h1 h3"]


def test_a_trial_that_waits_for_a_standbys_copy_is_confirmed():
    change = RELOAD._replace(has_trial=True)
    steps = between(deploy(change, h1=change._replace(ran_before=("web.service",))))
    assert steps == ["TRY h2", "APPLY h1 h3", "CONFIRM h2"]


def test_a_replaced_host_starts_after_the_trial_and_before_the_restarts():
    steps = between(deploy(RESTART._replace(has_trial=True), cluster(h3=HostSurvey())))
    assert steps == ["TRY h2", "START h3", "RESTART h1", "RESTART h2 moves"]


def test_a_restart_in_a_pause_moves_nothing():
    assert between(deploy(RESTART, everywhere(cluster(), is_paused=True)))[-1] == "RESTART h2"


@pytest.mark.parametrize(("is_sole", "cost"), [(False, "switchover"), (True, "outage")])
def test_a_restart_is_announced_as_a_switchover_only_if_a_standby_can_take_over(is_sole, cost):
    facts = cluster(h2=MEMBER._replace(is_active=True, is_sole=is_sole))
    steps = plan.plan_deployment(facts, dict.fromkeys(facts, RESTART), "new")
    assert [step.hosts for step in steps if cost in step.cost] == [("h2",)]


def test_an_interrupted_deployment_keeps_the_files_that_it_has_saved():
    facts = everywhere(cluster(), deployment="new", is_open=True)
    assert deploy(RELOAD, facts) == ["TRY h2", "APPLY h1 h3", "FINISH h1 h2 h3"]


@pytest.mark.parametrize(
    ("connected", "change", "is_refused"),
    [(ALL[:2], RESTART, True), (ALL[:2], RELOAD, False), (ALL, RESTART, False)],
)
def test_a_restart_is_refused_while_a_skipped_voter_is_down(connected, change, is_refused):
    facts = everywhere(cluster(h3=None), connected=connected)
    steps = plan.plan_deployment(facts, dict.fromkeys(facts, change), "new")
    try:
        plan.check_quorum(facts, steps)
    except TimedOut as error:
        assert is_refused and "h3" in str(error)
    else:
        assert not is_refused


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        (cluster(h3=MEMBER._replace(cluster_id="c2")), "h3 belongs to another cluster"),
        (
            {"h1": HostSurvey(), "h3": HostSurvey(cluster_id="c2", members=addresses("h3", "x", "y"))},
            "h3 belongs to another cluster, with x, y",
        ),
        (everywhere(cluster(), members=addresses(*HOSTS, "h4")), "run on h2: raftctl remove h4"),
    ],
)
def test_hosts_that_do_not_fit_the_list_are_refused(facts, message):
    with pytest.raises(UsageError, match=message):
        plan.check_membership(facts, ALL)


def test_a_stopped_host_may_list_a_member_that_has_been_removed():
    stale = HostSurvey(cluster_id="c1", members=addresses(*HOSTS, "h4"))
    assert plan.check_membership(cluster(h1=stale), ALL) is None


def holding(*secrets):
    files = (b"".join(key.pem for key in keys) for keys in secrets)
    return {host: MEMBER._replace(secret=file) for host, file in zip(HOSTS, files)}


@pytest.mark.parametrize(
    ("held", "keys", "locked_out"),
    [
        ([[KEY_A]] * 3, [KEY_A], []),
        ([[KEY_A]] * 3, [KEY_B], HOSTS),
        ([[KEY_A]] * 3, [KEY_A, KEY_B], []),
        ([[KEY_A]] * 3, [KEY_B, KEY_A], HOSTS),
        ([[KEY_A, KEY_B]] * 3, [KEY_B], HOSTS),
        ([[KEY_B, KEY_A]] * 3, [KEY_B], []),
        ([[KEY_A], [KEY_A], [KEY_C]], [KEY_A], []),
        ([[KEY_A], [KEY_A], [KEY_C]], [KEY_C], HOSTS[:2]),
        ([[], [], [KEY_A]], [KEY_A], []),
    ],
)
def test_a_secret_must_suit_most_members(held, keys, locked_out):
    assert plan.find_locked_out(holding(*held), tuple(keys), []) == list(locked_out)


def test_no_key_is_dropped_while_a_host_is_skipped():
    facts = holding([KEY_B, KEY_A], [KEY_B, KEY_A])
    assert plan.find_locked_out(facts, (KEY_B,), ["h3"]) == ["h3"]
    assert plan.find_locked_out(facts, (KEY_B, KEY_A), ["h3"]) == []


@pytest.mark.parametrize("reached", range(4))
def test_a_rotation_resumes_with_the_step_that_some_host_has_taken(reached):
    stages = [(KEY_A,), (KEY_A, KEY_B), (KEY_B, KEY_A), (KEY_B,)]
    facts = holding(stages[max(reached - 1, 0)], stages[reached], [])
    assert plan.plan_rotation(facts, KEY_A, KEY_B) == stages[reached:]
    assert plan.find_locked_out(facts, stages[reached], []) == []


def test_a_rollback_after_a_rotation_undoes_only_an_edit_that_came_with_it():
    assert render(plan.plan_forgetting(cluster(), "old")) == ["FORGET h1 h2 h3"]
    assert plan.plan_forgetting(cluster(), "new") == []
    assert plan.plan_forgetting(cluster(h3=MEMBER._replace(is_open=True)), "old") == []


@pytest.mark.parametrize(("version", "count"), [("", 0), ("2.0.0", 0), (__version__, 0), ("10.0.0", 1)])
def test_only_overwrite_replaces_a_newer_program(version, count):
    assert len(list(plan.find_overwritten({"h1": HostChange(version=version, installs=True)}))) == count


def test_only_overwrite_drops_a_service():
    (line,) = plan.find_overwritten({"h1": HostChange(drops=("nginx.service",)), "h2": HostChange()})
    assert "nginx.service" in line and "--rollback" in line


def test_the_standbys_are_to_be_drained_before_replication_is_dropped():
    (line,) = plan.find_overwritten({"h1": HostChange(drops_database=True)})
    assert "read-only" in line and "drain" in line


def test_the_primary_stops_waiting_for_its_replicas_before_they_are_released():
    change = RESTART._replace(releases_database=True)
    steps = ["DETACH h2", "RESTART h1", "RESTART h3", "RESTART h2 moves"]
    assert between(deploy(change)) == steps
    assert roll_back(change=change) == steps


def test_a_vip_is_refused_only_if_every_server_is_known_to_be_unable_to_hold_it():
    unable = HostChange(vip_problem="not in a local subnet")
    plan.check_vips({"h1": unable, "h2": HostChange()}, ["h1", "h2"])
    plan.check_vips({"h1": unable}, ["h1", "h2"])
    with pytest.raises(UsageError, match="not in a local subnet"):
        plan.check_vips({"h1": unable, "h2": unable, "h3": HostChange()}, ["h1", "h2"])


def test_a_rollback_leaves_out_a_host_that_has_missed_the_deployment():
    missed = MEMBER._replace(deployment="older", base="oldest")
    assert plan.choose_rollback(cluster(h1=missed)) == ["h2", "h3"]


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        (everywhere(cluster(), base=None), "no deployment to roll back"),
        (cluster(h3=MEMBER._replace(base=None)), "h3 does not have the previous files"),
        (cluster(h3=MEMBER._replace(base="oldest")), "h3 does not have the previous files"),
    ],
)
def test_a_rollback_never_leaves_the_hosts_with_different_files(facts, message):
    with pytest.raises(RaftctlError, match=message):
        plan.choose_rollback(facts)


def roll_back(*ran_on, facts=None, change=RELOAD):
    changes = {host: change._replace(ran_before=("web.service",) * (host in ran_on)) for host in HOSTS}
    return render(plan.plan_rollback(facts or cluster(), changes))[:-1]


def test_a_rollback_restores_the_active_host_last():
    assert roll_back() == ["APPLY h1 h3", "APPLY h2"]


def test_a_unit_that_ran_everywhere_serves_throughout_a_rollback():
    assert roll_back("h1", "h2") == ["APPLY h1 h3", "REVIVE h1", "MOVE h2 moves", "APPLY h2", "REVIVE h2"]
    assert sum("moves" in step for step in roll_back("h1", "h2", change=RESTART)) == 1


def test_a_unit_that_ran_on_one_host_never_runs_on_two_in_a_rollback():
    assert roll_back("h1") == ["APPLY h1 h3", "APPLY h2", "REVIVE h2", "REVIVE h1"]
    assert roll_back("h2") == ["APPLY h1 h3", "APPLY h2", "REVIVE h2"]


def test_no_unit_is_released_in_a_pause():
    with pytest.raises(RaftctlError, match="raftctl resume"):
        roll_back("h2", facts=everywhere(cluster(), is_paused=True))


OPEN = MEMBER._replace(deployment="new", base="old", is_open=True)
DONE = OPEN._replace(is_open=False)
BEHIND = {"h1": "old"}


@pytest.mark.parametrize(
    ("member", "known", "deployment", "marked"),
    [
        pytest.param(MEMBER, {}, "new", BEHIND, id="an edit"),
        pytest.param(MEMBER, {}, "old", {}, id="an upgrade, or no change"),
        pytest.param(DONE, BEHIND, "new", BEHIND, id="a repetition"),
        pytest.param(OPEN, BEHIND, "new", BEHIND, id="an interruption"),
        pytest.param(DONE, BEHIND, "newer", BEHIND, id="a second edit"),
        pytest.param(DONE, BEHIND, "old", {}, id="a return to its files"),
        pytest.param(DONE, {}, "old", {"h1": "new"}, id="a rollback without it"),
        pytest.param(OPEN, {}, "old", {"h1": "unknown"}, id="a rollback after it was lost halfway"),
        pytest.param(MEMBER._replace(deployment=""), {}, "new", {"h1": ""}, id="installed by hand"),
        pytest.param(HostSurvey(), {}, "new", {}, id="a new cluster"),
    ],
)
def test_p5_a_skipped_server_is_marked_while_its_files_differ(member, known, deployment, marked):
    facts = dict.fromkeys(("h2", "h3"), member._replace(outdated=known))
    marks = plan.plan_marks(facts, ["h1"], deployment)
    assert marks.hosts == marked and ("h1" in marks.cleared) == bool(known and not marked)


def test_a_server_that_catches_up_says_nothing_about_the_files_of_another():
    known = {"h2": "old", "removed": "old"}
    facts = {"h2": MEMBER._replace(is_active=True, outdated=known), "h3": DONE}
    assert plan.plan_marks(facts, ["h1"], "new") == ({}, ("h2", "h3", "removed"))


# --- the settings of a database

EDITED = SettingsPlan(("raftctl.site.conf",))
REPLICA = HostChange(writes=("postgresql.conf",), settings=EDITED._replace(restarts={"wal_buffers": "512"}))
PRIMARY = REPLICA._replace(settings=REPLICA.settings._replace(is_primary=True))
RELOADED = REPLICA._replace(settings=EDITED)


def settings_steps(steps):
    return [step for step in steps if step.startswith(("RELOAD", "CONFIGURE", "UPGRADE"))]


def test_settings_that_need_no_restart_are_reloaded_everywhere_at_once():
    assert settings_steps(deploy(RELOADED, h3=HostChange())) == ["RELOAD h1 h2"]


def test_p10_the_replicas_restart_one_at_a_time_before_the_primary():
    expected = ["CONFIGURE h1", "CONFIGURE h3", "CONFIGURE h2 moves"]
    assert between(deploy(REPLICA, h2=PRIMARY))[:3] == expected
    changes = {"h1": REPLICA, "h2": PRIMARY, "h3": REPLICA}
    assert render(plan.plan_rollback(cluster(), changes))[:3] == expected


def test_the_replicas_have_a_lower_limit_in_their_files_before_the_switchover():
    assert settings_steps(deploy(RELOADED, h2=PRIMARY)) == ["RELOAD h1 h3", "CONFIGURE h2 moves"]


def test_an_upgrade_precedes_the_settings():
    steps = settings_steps(deploy(RELOADED._replace(upgrades=True)))
    assert steps == ["UPGRADE h1", "UPGRADE h3", "UPGRADE h2 moves", "RELOAD h1 h2 h3"]


@pytest.mark.parametrize("is_dry_run", [False, True])
def test_deploy_plans_once_more_after_the_switchover_of_the_databases(is_dry_run):
    def plan_for(**changes):
        return plan.plan_deployment(cluster(), {**dict.fromkeys(HOSTS, HostChange()), **changes}, "old")

    performed = []
    deployment = mock.Mock(_options=mock.Mock(dry_run=is_dry_run), _perform=performed.extend)
    first = plan_for(h1=RELOADED, h2=PRIMARY, h3=RELOADED)
    command._Deployment._perform_in_rounds(deployment, first, lambda: plan_for(h3=REPLICA))
    second = [] if is_dry_run else ["CONFIGURE h3"]
    assert settings_steps(render(performed)) == ["RELOAD h1 h3", "CONFIGURE h2 moves", *second]
