"""Runs the README's commands on the operator's machine, whose stand-in for ssh reaches the lab hosts."""

import json
import os
import shlex
import subprocess
from pathlib import Path

from support.readme import Section

from harness.hosts import BOOT_LIMIT_S, HOSTS, TOP, expect, in_parallel

# Takes `OPTIONS -- HOST COMMAND`. The hosts need no sshd.
_SSH = 'while [ "$1" != -- ]; do shift; done; host=$2; shift 2; exec {lab} run "$host" -- sh -c "$*"'


def checkout(lab):
    """Return the path of the operator's checkout."""
    return Path(lab.directory, "checkout")


def save(lab, name, text):
    """Save a file in the operator's checkout."""
    path = checkout(lab) / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")


def run_as_operator(lab, command, status=0):
    """Run a shell command in the operator's checkout, and expect its exit status."""
    program = checkout(lab) / "raftctl.py"
    if not program.exists():
        program.symlink_to(Path(TOP, "raftctl.py"))
    ssh = shlex.join(["sh", "-c", _SSH.format(lab=shlex.join(lab.command)), "ssh"])
    print(f"    op# {command.strip()}", flush=True)
    done = subprocess.run(
        ["sh", "-c", command],
        cwd=program.parent,
        env=dict(os.environ, RAFTCTL_SSH=ssh),
        stdin=subprocess.DEVNULL,
        timeout=BOOT_LIMIT_S,
        check=False,
    )
    expect(done.returncode == status, f"status {done.returncode}, expected {status}, from: {command}")


def deploy(lab, config, status=0):
    """Follow "Install" in the README, with the dict `config` as config.json."""
    section = Section("Install")
    save(lab, section.code("site/"), json.dumps(config))
    run_as_operator(lab, section.block("sh"), status)


def install_from_readme(lab, config):
    """Call `deploy`, and expect that raftctl runs on every host."""
    deploy(lab, config)
    in_parallel(lambda host: lab.run(host, "raftctl wait quorum", quiet=True), HOSTS)
    in_parallel(lab.expect_bytecode, HOSTS)
    in_parallel(lab.copy_program, HOSTS)  # used only by lab.state()
