"""The examples of README.md that need no hosts, apart from ports and directories."""

import json
import re
import shlex
import subprocess

from support.cluster import PROGRAM, WAIT_TIMEOUT_S, free_ports, raftctl
from support.readme import Section

PORT = re.compile(r"\b\d{4,5}\b")
SECOND_STEP = "Run a service on the leader only"


def test_two_nodes_of_one_file_join_each_other(tmp_path):
    section = Section("Several nodes in one file")
    printed = PORT.findall(section.block("json"))
    ports = dict(zip(printed, map(str, free_ports(len(printed)))))
    text, session = (
        PORT.sub(lambda port: ports[port[0]], section.block(each)) for each in ("json", "console")
    )
    config = json.loads(text)
    for number, node in enumerate(config["nodes"]):
        node["dataDir"] = f"data{number}"
    path = tmp_path / section.code("two")
    path.write_text(json.dumps(config))
    (start, _), *steps = re.findall(r"^\$ raftctl ([^&\n]*).*\n([^$]*)", session, re.MULTILINE)
    daemon = subprocess.Popen([*PROGRAM, *shlex.split(start)], cwd=tmp_path)
    try:
        for command, output in steps:
            done = raftctl(*shlex.split(command), cwd=tmp_path)
            assert done.returncode == 0, done.stderr
            assert done.stdout.decode() == output or not output
    finally:
        daemon.terminate()
        daemon.wait(WAIT_TIMEOUT_S)
    for node in config["nodes"]:
        log = (tmp_path / node["logFile"]).read_text()
        assert " INFO " in log
        assert " ERROR " not in log


def commands_run_by(title, failing=""):
    """Return the subcommands of raftctl, and the calls of systemctl, that a section's shell block runs."""
    stand_ins = """
        python3() { :; }; scp() { :; }; mkdir() { :; }
        ssh() { shift; eval "$*"; }
        systemctl() { echo systemctl "$@"; }
        raftctl() { echo "$1"; [ "$1" != "$FAILING" ]; }
    """
    script = f"FAILING={failing}\n" + stand_ins + Section(title).block("sh")
    done = subprocess.run(
        ["sh", "-c", script],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=True,
    )
    return done.stdout.splitlines()


def test_install_touches_no_other_service():
    assert set(commands_run_by("Install")) == {"check-config", "pack", "svcinstall", "wait", "status"}


def test_install_changes_no_service_after_the_configuration_is_refused():
    assert commands_run_by("Install", failing="check-config") == ["check-config", "wait", "status"]


def test_no_further_host_is_changed_after_raftctl_refuses_to_manage_a_service():
    assert commands_run_by(SECOND_STEP, failing="apply") == ["apply"]
