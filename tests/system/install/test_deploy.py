"""`deploy` against real daemons, behind stand-ins for ssh, sudo and systemctl."""

import contextlib
import json
import os
import pty
import re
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


@contextlib.contextmanager
def make_hosts(directory, program):
    with Network(3) as network, contextlib.closing(SshHosts(directory, network, program)) as hosts:
        yield hosts


@pytest.fixture
def bare(tmp_path, program):
    with make_hosts(tmp_path, program) as hosts:
        yield hosts


@pytest.fixture(scope="module")
def installed(tmp_path_factory, program):
    with make_hosts(tmp_path_factory.mktemp("installed"), program) as hosts:
        assert "3 of 3 voters, no problems" in hosts.deploy()
        yield hosts


@pytest.fixture
def hosts(installed):
    """A running cluster that the tests share. Its directory is what was deployed last, also after a test."""
    yield installed
    files = installed.read_all()[installed.names[0]]
    shutil.rmtree(installed.site)
    for name, content in files.items():
        write(
            installed.site / name, content.decode(), (installed.etc(installed.names[0]) / name).stat().st_mode
        )
    installed.config = json.loads(files["config.json"])


def read_until(process, text):
    assert any(text in line for line in process.stdout), f"no line has {text!r}"


def refuse(hosts, *options, status, says):
    before = hosts.read_all()
    text = hosts.deploy(*options, status=status)
    assert says in text and text.endswith("nothing was changed\n")
    assert hosts.read_all() == before
    return text


def test_a_first_installation_adopts_what_is_there_and_keeps_passwords_from_the_witness(bare):
    server, _, witness = bare.names
    write(bare.site / "a $(b) 'c'.sh", PASS, 0o755)
    write(bare.site / "h1.fence", "password")
    bare.configure(fence={"run": "true PASSWORD", "required": True})
    original = (bare.site / "config.json").read_text()
    assert "would start raftctl" in bare.deploy("--dry-run")
    assert not (bare.site / "secret").exists() and not bare.etc(server).exists()
    assert not os.listdir(bare.top / server / "usr/local/bin")

    write(bare.etc(witness) / "config.json", original + "// edited by hand")
    refuse(bare, status=NO, says=f"{witness}: /etc/raftctl/config.json differs")
    write(bare.etc(witness) / "config.json", original)
    # A copy of the directory may have lost the run bits.
    write(bare.etc(server) / "stop", "exit 0\n", 0o700)
    write(bare.site / "stop", "exit 0\n")
    write(bare.site / "helper.sh", PASS)

    bare.program = CHECKOUT
    text = bare.deploy()
    assert "saved a new secret" in text and "3 of 3 voters, no problems" in text
    assert "next, run" not in text
    modes = {path.name: path.stat().st_mode & 0o777 for path in bare.etc(server).iterdir()}
    private = dict.fromkeys((".deployed", "secret", "h1.fence"), 0o600)
    programs = dict.fromkeys(("a $(b) 'c'.sh", "stop", "helper.sh"), 0o700)
    assert modes == {"config.json": 0o644, **programs, **private}
    files = bare.read_all()
    assert files[server]["config.json"] == original.encode()
    assert list(files[witness]) == ["config.json", "secret"]
    assert b"PASSWORD" not in files[witness]["config.json"]
    assert files[witness]["secret"] == (bare.site / "secret").read_bytes()
    assert all(line.endswith(" sh") for line in (bare.top / "ssh.log").read_text().splitlines())


@pytest.mark.smoke
def test_a_second_operator_gets_the_secret_and_cannot_lock_the_members_out(hosts):
    (hosts.site / "secret").unlink()
    text = hosts.deploy()
    assert "saved the cluster's secret" in text and "nothing to deploy" in text
    assert (hosts.site / "secret").read_bytes() == hosts.read_all()[hosts.names[0]]["secret"]
    write_secret(hosts.site / "secret", KEY_B)
    refuse(hosts, "--overwrite", status=USAGE, says="would lock out")


def test_a_vip_outside_the_servers_subnets_is_refused(hosts):
    hosts.configure(vip="203.0.113.50")
    refuse(hosts, status=USAGE, says="203.0.113.50 is not in a local subnet")


def test_an_outdated_directory_does_not_undo_another_operators_change(hosts, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "ann")
    hosts.configure(logLevel="warning")
    hosts.deploy()
    monkeypatch.setenv("SUDO_USER", "bob")
    hosts.configure(logLevel=None, alert="true")
    refuse(hosts, status=NO, says='change to "logLevel"; ann@')
    hosts.deploy("--rollback")
    hosts.deploy("--dry-run")


def test_apply_warns_of_an_edit_that_the_next_deployment_refuses(hosts):
    server = hosts.names[0]
    apply = "/usr/local/bin/raftctl apply 2>&1"
    assert b"warning" not in hosts.run(server, apply)
    write(hosts.etc(server) / "config.json", json.dumps({**hosts.config, "logLevel": "debug"}))
    assert b"the next deployment is refused" in hosts.run(server, apply)
    refuse(hosts, status=NO, says="was not written by deploy")
    shutil.copy(hosts.etc(server) / "config.json", hosts.site)
    hosts.deploy()
    assert b"warning" not in hosts.run(server, apply)


def test_a_rollback_after_an_upgrade_does_not_undo_an_earlier_edit(hosts):
    hosts.configure(logLevel="error")
    hosts.deploy()
    for name in hosts.names:
        with zipfile.ZipFile(hosts.top / name / "usr/local/bin/raftctl", "a") as program:
            program.writestr("raftctl/of_another_release.py", "")
    assert "install raftctl" in hosts.deploy()
    refuse(hosts, "--rollback", status=NO, says="raftctl help upgrade")


def test_a_private_configuration_stays_private(hosts):
    def find_modes():
        return [(hosts.etc(name) / "config.json").stat().st_mode & 0o777 for name in hosts.names]

    hosts.configure(logLevel="info")
    hosts.deploy()
    write(hosts.site / f"hosts/{hosts.names[1]}/config.json", json.dumps(hosts.config), 0o640)
    hosts.deploy()
    assert find_modes() == [0o644, 0o600, 0o644]
    (hosts.site / "config.json").chmod(0o600)
    hosts.deploy()
    assert find_modes() == [0o600] * 3
    assert "nothing to deploy" in hosts.deploy("--dry-run")
    for name in hosts.names:
        (hosts.etc(name) / "config.json").chmod(0o644)


def test_a_failure_on_one_host_changes_none(hosts):
    first, second, _ = hosts.names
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
    assert f"{second}: has old files" in hosts.deploy("--skip", second)
    (hosts.top / second / "down").unlink()
    assert "no problems" in hosts.deploy("--overwrite")
    assert hosts.read_all()[first] == hosts.read_all()[second]

    # What --overwrite has replaced comes back, and is protected again.
    hosts.deploy("--rollback")
    assert "up.sh" not in hosts.read_all()[first]
    assert hosts.read_all()[second]["up.sh"] == b"edited by hand"
    refuse(hosts, "--rollback", status=NO, says="no deployment to roll back")
    refuse(hosts, status=NO, says=f"{second}: /etc/raftctl/up.sh")
    (hosts.etc(second) / "up.sh").unlink()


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


def test_a_deployment_says_each_thing_once_and_gives_no_advice_for_apply(bare):
    bare.configure(events={"leader": "true"}, **{"takeover delay": "200 ms"})
    first = bare.deploy()
    bare.configure(monitor={"run": "true", "startPeriod": "0 s"})
    for text in first, bare.deploy():
        assert not re.search("untested|raftctl apply|nothing to apply", text), text
        (warning,) = (line for line in text.splitlines() if "warning: " in line)
        assert warning.startswith(f"{bare.names[0]}, {bare.names[1]}") and "takeover delay" in warning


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
    assert {*hosts.read_all()[server]} == {*before[server], "redis-agent"} - {"old.sh"}
    assert hosts.status()["state"]["term"] == term + 1

    (hosts.etc(server) / "redis-agent").unlink()
    hosts.deploy("--rollback")
    assert hosts.read_all() == before


def test_a_second_operator_is_refused(hosts):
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
    old = (hosts.site / "secret").read_bytes()
    names = sorted(os.listdir(hosts.site))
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
    assert sorted(os.listdir(hosts.site)) == names
    assert hosts.status()["state"]["term"] == term
    refuse(hosts, "--rollback", status=NO, says="no deployment to roll back")


def test_sudo_gets_its_password_from_the_terminal(bare):
    for name in bare.names[:2]:
        write(bare.top / name / "usr/local/sbin/id", "#!/bin/sh\necho 1000\n", 0o755)
        write(bare.top / name / "usr/local/sbin/sudo", SUDO, 0o755)
    refuse(bare, status=NOT_ALLOWED, says="no terminal")
    keyboard, terminal = pty.openpty()
    with bare.start("--dry-run", stdin=terminal) as process:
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


def test_a_cluster_without_a_quorum_is_repaired_and_its_data_is_not_taken_for_another(bare):
    first, second, third = bare.names
    bare.deploy()
    bare.close()
    for name in bare.names:
        write(bare.etc(name) / "config.json", json.dumps({**bare.config, "listen": "127.0.0.1"}))
        bare.run(name, "/usr/local/sbin/systemctl start raftctl")
    assert "3 of 3 voters" in bare.deploy("--overwrite")

    bare.close()
    shutil.rmtree(bare.etc(third))
    (bare.top / third / "etc/systemd/system/raftctl.service").unlink()
    bare.configure(clusterNodes=[third], witness=None)
    bare.names = [third]
    text = refuse(bare, status=USAGE, says=f"{third} belongs to another cluster, with ")
    # A cluster orders its members by their random instance IDs.
    assert f" with {first}, {second};" in text or f" with {second}, {first};" in text
