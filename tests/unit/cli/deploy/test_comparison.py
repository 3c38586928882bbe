"""What a deployment or a rollback would change on a host."""

import pytest
from support.fakes.hook_processes import node

from raftctl.cli.deploy.comparison import CurrentHost, WantedFiles, WantedSettings, compare
from raftctl.cli.deploy.host_state import DeployRecord, HostProgram, entry_of
from raftctl.cli.deploy.messages import CONFIG, HostChange, SiteFile
from raftctl.cli.deploy.reverts import DeployedParts, digest_parts
from raftctl.config.pending import AddedItems, PendingChanges
from raftctl.config.schema import Config, Replication
from raftctl.failover.model import Script
from raftctl.util.errors import UsageError
from raftctl.version import __version__

OLD = SiteFile(b"old")
NEW = SiteFile(b"new")
FILES = {CONFIG: OLD, "hook.sh": OLD, "secret": OLD}
DATABASE = Replication(Script(("/etc/raftctl/agent",), 1))
RESTART = PendingChanges(restart=("replication",))


def config(**fields):
    server = node([], 0, "/data")._replace(**fields)
    return Config(server.path, False, (server,), None, "info", server.service_name, "", None)


RECORD = DeployRecord(written=tuple(entry_of(name, file) for name, file in FILES.items()))
HOST = CurrentHost(
    RECORD,
    FILES,
    HostProgram((), "/usr/local/bin/raftctl", __version__),
    installed=config(),
    daemon_version=__version__,
    is_active=True,
)
WANTED = WantedFiles(FILES, "secret")
ROLLBACK = WANTED._replace(is_rollback=True)
SETTINGS = WantedSettings(config(), PendingChanges(), DeployedParts("ann", {}))
UNCHANGED = HostChange(version=__version__)


def test_the_same_directory_changes_nothing():
    assert compare(HOST, WANTED, SETTINGS) == UNCHANGED


def test_a_file_of_the_last_deployment_is_replaced_or_removed_but_the_secret_stays():
    change = compare(HOST, WANTED._replace(files={CONFIG: NEW}), SETTINGS)
    assert change == UNCHANGED._replace(writes=(CONFIG,), removes=("hook.sh",), applies=True)


def test_a_file_that_was_edited_on_the_host_is_a_conflict_and_is_never_removed():
    host = HOST._replace(files={**FILES, "hook.sh": NEW})
    assert compare(host, WANTED, SETTINGS).conflicts == ("hook.sh",)
    assert compare(host, WANTED._replace(files={CONFIG: OLD}), SETTINGS) == UNCHANGED


def test_a_file_that_differs_only_in_its_run_bit_is_no_conflict():
    host = HOST._replace(record=DeployRecord(), files={**FILES, "hook.sh": OLD._replace(is_executable=True)})
    assert compare(host, WANTED, SETTINGS) == UNCHANGED._replace(writes=("hook.sh",), applies=True)


@pytest.mark.parametrize(("has_original", "conflicts"), [(True, ()), (False, (CONFIG,))])
def test_a_witness_gives_up_only_an_unedited_copy_of_the_servers_file(has_original, conflicts):
    wanted = WantedFiles({CONFIG: NEW}, has_original=has_original)
    assert compare(HOST._replace(record=DeployRecord()), wanted, SETTINGS).conflicts == conflicts


def test_a_new_user_gets_every_file():
    assert compare(HOST, WANTED, SETTINGS._replace(has_new_user=True)).writes == tuple(FILES)


def test_only_the_active_server_drops_its_units_and_its_database():
    host = HOST._replace(installed=config(services=("a.service", "b.service"), replication=DATABASE))
    settings = SETTINGS._replace(loaded=config(services=("a.service",)))
    assert compare(host, WANTED, settings) == UNCHANGED._replace(drops=("b.service",), drops_database=True)
    assert compare(host._replace(is_active=False), WANTED, settings) == UNCHANGED
    assert compare(host, WANTED, settings._replace(loaded=config(priority=0))) == UNCHANGED
    assert compare(host, ROLLBACK, settings) == UNCHANGED


def test_a_rollback_does_not_take_replication_from_a_daemon_that_has_run_with_it():
    host = HOST._replace(installed=config(replication=DATABASE))
    with pytest.raises(UsageError, match='"replication" is not rolled back'):
        compare(host, ROLLBACK, SETTINGS._replace(edit=RESTART))
    assert not compare(host._replace(pending=RESTART), ROLLBACK, SETTINGS._replace(edit=RESTART)).restarts


@pytest.mark.parametrize("is_active", [False, True])
def test_every_server_releases_the_database_of_a_builtin_agent_and_needs_overwrite(is_active):
    installed = config(replication=DATABASE._replace(is_builtin=True))
    host = HOST._replace(installed=installed, is_active=is_active)
    assert compare(host, WANTED, SETTINGS) == UNCHANGED._replace(drops_database=True, releases_database=True)
    assert compare(host, WANTED, SETTINGS._replace(loaded=installed)) == UNCHANGED
    assert compare(host, WANTED, SETTINGS._replace(loaded=config(priority=0))) == UNCHANGED


def test_a_rollback_may_remove_a_builtin_agent():
    host = HOST._replace(installed=config(replication=DATABASE._replace(is_builtin=True)))
    change = compare(host, ROLLBACK, SETTINGS._replace(edit=RESTART))
    assert (change.restarts, change.releases_database, change.drops_database) == (True, True, False)


def test_an_outdated_directory_names_what_it_would_undo_and_whose_that_is():
    def parts(operator, **keys):
        return DeployedParts(operator, digest_parts({}, keys, "secret"))

    host = HOST._replace(record=RECORD._replace(history=(parts("bob"), parts("ann", logLevel="debug"))))
    settings = SETTINGS._replace(parts=parts("bob", alert="true"))
    assert compare(host, WANTED, settings) == UNCHANGED._replace(reverts=('"logLevel"',), last_operator="ann")
    assert compare(host, ROLLBACK, settings) == UNCHANGED


@pytest.mark.parametrize(
    ("fields", "wanted", "installs", "upgrades"),
    [
        ({"has_this_program": False}, WANTED, True, True),
        ({"has_this_program": False}, ROLLBACK, False, False),
        ({"has_this_program": False, "daemon_version": None}, WANTED, True, False),
        ({"has_this_program": False, "program": HOST.program._replace(path="")}, WANTED, False, False),
        ({"record": RECORD._replace(is_program_new=True)}, WANTED, False, True),
        ({"daemon_version": "2.0.0"}, WANTED, False, True),
    ],
)
def test_a_daemon_restarts_for_another_program(fields, wanted, installs, upgrades):
    change = compare(HOST._replace(**fields), wanted, SETTINGS)
    assert (change.installs, change.upgrades) == (installs, upgrades)


def test_an_interrupted_deployment_is_applied_again_with_the_units_that_ran_before():
    pending = PendingChanges(reload=("services",), additions=AddedItems(units=("a.service", "b.service")))
    host = HOST._replace(record=RECORD._replace(is_open=True, running_units=("a.service",)), pending=pending)
    change = compare(host, WANTED, SETTINGS, running_units=("b.service",))
    assert change == UNCHANGED._replace(applies=True, has_trial=True, ran_before=("a.service", "b.service"))


def test_a_configuration_that_must_become_private_is_written_again():
    change = compare(HOST, WANTED._replace(hides_config=True), SETTINGS)
    assert change == UNCHANGED._replace(writes=(CONFIG,), applies=True)
