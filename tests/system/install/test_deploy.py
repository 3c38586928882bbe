"""`deploy` against real daemons, behind stand-ins for ssh, sudo and systemctl."""

import contextlib
import json
import os
import pty
import shutil
import signal
import subprocess
import zipfile

import pytest
from support.keys import KEY_B, write_secret
from support.live.namespaces import Network, unavailable_reason
from support.live.ssh_hosts import SshHosts, write
from support.paths import TOP

from raftctl.util.exit_status import NO, NOT_ALLOWED, UNREACHABLE, USAGE

CHECKOUT = TOP / "raftctl.py"
HOST_PYTHON = "/usr/bin/python3"
PASS = "#!/bin/sh\nexit 0\n"
FAIL = "#!/bin/sh\nexit 1\n"
SUDO = """#!/bin/sh
for attempt in 1 2 3; do
    printf %s "$3" >&2
    read -r password && [ "$password" = 'pass word' ] && shift 4 && exec "$@"
    echo 'Sorry, try again.' >&2
done
echo 'sudo: 3 incorrect password attempts' >&2
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    """A packed file with the hosts' bytecode, which a checkout would compile for each installation."""
    if reason := unavailable_reason() or ("" if os.path.exists(HOST_PYTHON) else "no system Python"):
        pytest.skip(reason)
    path = tmp_path_factory.mktemp("program") / "raftctl.pyz"
    subprocess.run([HOST_PYTHON, CHECKOUT, "pack", "--compile", "-o", path], check=True)
    return path


@pytest.fixture
def hosts(tmp_path, program):
    with Network(3) as network, contextlib.closing(SshHosts(tmp_path, network, program)) as hosts:
        yield hosts


def read_until(process, text):
    assert any(text in line for line in process.stdout), f"no line has {text!r}"


def refuse(hosts, *options, status, says):
    before = hosts.read_all()
    text = hosts.deploy(*options, status=status)
    assert says in text and text.endswith("nothing was changed\n")
    assert hosts.read_all() == before
    return text


def test_a_first_installation_needs_only_the_configuration(hosts):
    server, _, witness = hosts.names
    write(hosts.site / "a $(b) 'c'.sh", PASS, 0o755)
    write(hosts.site / "h1.fence", "password")
    assert "would start raftctl" in hosts.deploy("--dry-run")
    assert not (hosts.site / "secret").exists() and not hosts.etc(server).exists()
    assert not os.listdir(hosts.top / server / "usr/local/bin")

    hosts.program = CHECKOUT
    text = hosts.deploy()
    assert "saved a new secret" in text and "3 of 3 voters, no problems" in text
    modes = {path.name: path.stat().st_mode & 0o777 for path in hosts.etc(server).iterdir()}
    private = dict.fromkeys((".deployed", "secret", "h1.fence"), 0o600)
    assert modes == {"config.json": 0o644, "a $(b) 'c'.sh": 0o700, **private}
    assert list(hosts.read_all()[witness]) == ["config.json", "secret"]
    assert hosts.read_all()[witness]["secret"] == (hosts.site / "secret").read_bytes()
    assert all(line.endswith(" sh") for line in (hosts.top / "ssh.log").read_text().splitlines())

    # A second operator has no secret, and a new one would lock the members out.
    (hosts.site / "secret").unlink()
    text = hosts.deploy()
    assert "saved the cluster's secret" in text and "nothing to deploy" in text
    assert (hosts.site / "secret").read_bytes() == hosts.read_all()[server]["secret"]
    write_secret(hosts.site / "secret", KEY_B)
    refuse(hosts, "--overwrite", status=USAGE, says="would lock out")


def test_adopting_a_witness_takes_the_passwords_of_the_servers_away(hosts):
    server, _, witness = hosts.names
    hosts.configure(fence={"run": "true PASSWORD", "required": True})
    original = (hosts.site / "config.json").read_text()
    write(hosts.etc(witness) / "config.json", original + "// edited by hand")
    refuse(hosts, status=NO, says=f"{witness}: /etc/raftctl/config.json differs")
    write(hosts.etc(witness) / "config.json", original)
    assert "no problems" in hosts.deploy()
    assert hosts.read_all()[server]["config.json"] == original.encode()
    assert b"PASSWORD" not in hosts.read_all()[witness]["config.json"]


def test_a_vip_outside_the_servers_subnets_is_refused(hosts):
    hosts.configure(vip="203.0.113.50")
    refuse(hosts, status=USAGE, says="203.0.113.50 is not in a local subnet")


def test_the_data_of_another_cluster_is_refused(hosts):
    first, second, third = hosts.names
    hosts.deploy()
    hosts.close()
    shutil.rmtree(hosts.etc(third))
    (hosts.top / third / "etc/systemd/system/raftctl.service").unlink()
    hosts.configure(clusterNodes=[third], witness=None)
    hosts.names = [third]
    text = refuse(hosts, status=USAGE, says=f"{third} belongs to another cluster, with ")
    # A cluster orders its members by their random instance IDs.
    assert f" with {first}, {second};" in text or f" with {second}, {first};" in text


def test_a_rollback_does_not_take_replication_away(hosts):
    hosts.deploy()
    write(hosts.site / "agent", "#!/bin/sh\necho replica empty\n", 0o755)
    hosts.configure(replication="agent")
    with hosts.start() as process:
        read_until(process, "restarted raftctl")
        process.kill()
    refuse(hosts, "--rollback", status=USAGE, says='"replication" is not rolled back')


def test_an_outdated_directory_does_not_take_replication_away(hosts):
    write(hosts.site / "agent", "#!/bin/sh\necho replica empty\n", 0o755)
    hosts.deploy()
    for name in hosts.names:
        write(hosts.etc(name) / "config.json", json.dumps({**hosts.config, "replication": "agent"}))
    refuse(hosts, status=NO, says='no longer has "replication"')


def test_an_outdated_directory_does_not_undo_another_operators_change(hosts, monkeypatch):
    def edit_as(operator, **keys):
        monkeypatch.setenv("SUDO_USER", operator)
        hosts.configure(**keys)

    edit_as("bob")
    hosts.deploy()
    edit_as("ann", logLevel="debug")
    hosts.deploy()
    edit_as("bob", logLevel=None, alert="true")
    refuse(hosts, status=NO, says='change to "logLevel"; ann@')
    hosts.deploy("--rollback")
    hosts.deploy()


def test_apply_warns_of_an_edit_that_the_next_deployment_refuses(hosts):
    server = hosts.names[0]
    hosts.deploy()
    apply = "/usr/local/bin/raftctl apply 2>&1"
    assert b"warning" not in hosts.run(server, apply)
    write(hosts.etc(server) / "config.json", json.dumps({**hosts.config, "logLevel": "debug"}))
    assert b"the next deployment is refused" in hosts.run(server, apply)
    refuse(hosts, status=NO, says="was not written by deploy")
    shutil.copy(hosts.etc(server) / "config.json", hosts.site)
    hosts.deploy()
    assert b"warning" not in hosts.run(server, apply)


def test_a_directory_without_run_bits_leaves_scripts_executable(hosts):
    server = hosts.names[0]
    write(hosts.etc(server) / "stop", "exit 0\n", 0o755)
    write(hosts.site / "stop", "exit 0\n")
    write(hosts.site / "helper.sh", PASS)
    hosts.deploy()
    assert all(os.access(hosts.etc(server) / name, os.X_OK) for name in ("stop", "helper.sh"))


def test_a_rollback_after_an_upgrade_does_not_undo_an_earlier_edit(hosts):
    hosts.deploy()
    hosts.configure(logLevel="debug")
    hosts.deploy()
    for name in hosts.names:
        with zipfile.ZipFile(hosts.top / name / "usr/local/bin/raftctl", "a") as program:
            program.writestr("raftctl/of_another_release.py", "")
    assert "install raftctl" in hosts.deploy()
    refuse(hosts, "--rollback", status=NO, says="raftctl help upgrade")


def test_a_rollback_after_a_rotation_undoes_only_an_edit_that_came_with_it(hosts):
    hosts.deploy()
    hosts.configure(logLevel="debug")
    hosts.deploy("--rotate-secret")
    assert "would apply the change" in hosts.deploy("--rollback", "--dry-run")
    hosts.deploy("--rotate-secret")
    refuse(hosts, "--rollback", status=NO, says="no deployment to roll back")


def test_a_failure_on_one_host_changes_none(hosts):
    first, second, _ = hosts.names
    hosts.deploy()
    hosts.configure(fence="/etc/raftctl/up.sh")
    write(hosts.site / f"hosts/{first}/up.sh", PASS, 0o755)
    refuse(
        hosts,
        status=USAGE,
        says=f'{second}: /etc/raftctl/config.json: "fence": /etc/raftctl/up.sh',
    )
    write(hosts.site / "up.sh", PASS.replace("\n", "\r\n"), 0o755)
    refuse(hosts, status=USAGE, says="Windows")

    write(hosts.site / "up.sh", PASS, 0o755)
    write(hosts.etc(second) / "up.sh", "edited by hand")
    refuse(hosts, status=NO, says=f"{second}: /etc/raftctl/up.sh")
    (hosts.top / second / "down").touch()
    refuse(hosts, status=UNREACHABLE, says=f"--skip {second}")
    hosts.deploy("--skip", second)
    (hosts.top / second / "down").unlink()
    assert "no problems" in hosts.deploy("--overwrite")
    assert hosts.read_all()[first] == hosts.read_all()[second]

    # What --overwrite has replaced comes back, and is protected again.
    hosts.deploy("--rollback")
    assert "up.sh" not in hosts.read_all()[first]
    assert hosts.read_all()[second]["up.sh"] == b"edited by hand"
    refuse(hosts, "--rollback", status=NO, says="no deployment to roll back")
    refuse(hosts, status=NO, says=f"{second}: /etc/raftctl/up.sh")


def test_a_failed_trial_restores_the_previous_files(hosts):
    write(hosts.site / "check.sh", PASS, 0o755)
    check = {"run": "check.sh", "fall": 100}  # a busy machine takes long to test a script
    hosts.configure(check=check, events={"leader": "true"})
    hosts.deploy()
    before = hosts.read_all()
    term = hosts.status()["state"]["term"]
    write(hosts.site / "new.sh", FAIL, 0o755)
    hosts.configure(check={"run": "new.sh", "interval": "200 ms"}, http="127.0.0.1:9080")
    assert "the previous files were restored" in hosts.deploy(status=NO)
    assert hosts.read_all() == before

    hosts.configure(check=check, http=None)
    write(hosts.site / "check.sh", FAIL, 0o755)
    assert "the edited script of the check fails" in hosts.deploy(status=NO)
    assert hosts.read_all() == before
    assert hosts.status()["state"]["term"] == term


def test_a_repeated_command_finishes_a_restart_and_then_removes_a_file(hosts):
    server = hosts.names[0]
    write(hosts.site / "old.sh", PASS)
    hosts.deploy()
    before = hosts.read_all()
    term = hosts.status()["state"]["term"]
    write(hosts.etc(server) / "redis-agent", "from a recipe")
    (hosts.site / "old.sh").unlink()
    hosts.configure(**{"takeover delay": "4 s"})
    with hosts.start() as process:
        read_until(process, "once no other host is restarting")
        process.kill()
    text = hosts.deploy()
    assert "no problems" in text and "to restart first" not in text
    assert sorted(hosts.read_all()[server]) == ["config.json", "redis-agent", "secret"]
    assert hosts.status()["state"]["term"] == term + 1

    (hosts.etc(server) / "redis-agent").unlink()
    hosts.deploy("--rollback")
    assert hosts.read_all() == before


def test_a_cluster_without_a_quorum_is_repaired(hosts):
    hosts.deploy()
    hosts.close()
    for name in hosts.names:
        write(hosts.etc(name) / "config.json", json.dumps({**hosts.config, "listen": "127.0.0.1"}))
        hosts.run(name, "/usr/local/sbin/systemctl start raftctl")
    assert "3 of 3 voters" in hosts.deploy("--overwrite")


def test_a_second_operator_is_refused(hosts):
    hosts.deploy()
    write(hosts.site / "check.sh", f"#!/bin/sh\nuntil [ -e {hosts.top}/go ]; do sleep 0.1; done\n", 0o755)
    hosts.configure(check={"run": "check.sh", "timeout": "2 min"})
    with hosts.start() as process:
        try:
            read_until(process, "reloaded raftctl")
            refuse(hosts, status=NO, says="another deploy is running")
        finally:
            (hosts.top / "go").touch()
        read_until(process, "3 of 3 voters")


def test_an_interrupted_rotation_is_resumed_without_an_election(hosts):
    hosts.deploy()
    old = (hosts.site / "secret").read_bytes()
    term = hosts.status()["state"]["term"]
    with hosts.start("--rotate-secret") as process:
        read_until(process, "present the new key")
        read_until(process, "reloaded raftctl")
        process.send_signal(signal.SIGINT)
        read_until(process, "repeat the command")
    assert "no problems" in hosts.deploy()
    new = (hosts.site / "secret").read_bytes()
    assert {files["secret"] for files in hosts.read_all().values()} == {new}
    assert new != old and new.count(b"BEGIN CERTIFICATE") == 1
    assert sorted(os.listdir(hosts.site)) == ["config.json", "secret"]
    assert hosts.status()["state"]["term"] == term


def test_sudo_gets_its_password_from_the_terminal(hosts):
    for name in hosts.names[:2]:
        write(hosts.top / name / "usr/local/sbin/id", "#!/bin/sh\necho 1000\n", 0o755)
        write(hosts.top / name / "usr/local/sbin/sudo", SUDO, 0o755)
    refuse(hosts, status=NOT_ALLOWED, says="no terminal")
    keyboard, terminal = pty.openpty()
    with hosts.start("--dry-run", stdin=terminal) as process:
        for prompt, typed in ((":", "wrong"), ("(try again):", "pass word"), ("(Enter for the same):", "")):
            seen = ""
            while not seen.endswith(prompt):
                seen += (character := process.stdout.read(1))
                assert character, seen
            os.write(keyboard, f"{typed}\n".encode())
        assert "would start raftctl" in process.stdout.read()
    os.close(keyboard)
    os.close(terminal)
    assert process.returncode == 0
