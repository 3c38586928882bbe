"""Runs documented commands on the operator's machine, whose ssh and scp reach the lab hosts."""

import json
import os
import shlex
import subprocess

from hosts import BOOT_LIMIT_S, HOSTS, TOP, expect, in_parallel
from support.readme import Section

# Stand-ins for the documented commands that reach a host. The array LAB holds the `lab` command.
REMOTE_SHELL = """\
ssh() { "${LAB[@]}" run "${1#root@}" -- sh -c "${*:2}"; }
scp() {
    [ "$1" != -p ] || shift
    case $1 in
    root@*) "${LAB[@]}" pull "${@#root@}" ;;
    *) "${LAB[@]}" push "${@#root@}" ;;
    esac
}
"""


def run_as_operator(lab, script, directory):
    """Run a bash script whose ssh and scp reach the lab hosts, and return its standard output."""
    done = subprocess.run(
        ["bash", "-ec", f"LAB=({shlex.join(lab.command)})\n{REMOTE_SHELL}{script}"],
        cwd=directory,
        env=dict(os.environ, TMPDIR=directory),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        timeout=BOOT_LIMIT_S,
        check=False,
    )
    expect(done.returncode == 0, f"status {done.returncode} from:\n{script}\n{done.stdout}")
    return done.stdout


def follow_readme(lab, title, config):
    """Run the shell block in the README's section `title`, with the dict `config` as config.json.

    As in a terminal, a failed command does not end the block, so the caller must check the result.
    Returns the directory with the files, which is the same for each call.
    """
    checkout = os.path.join(lab.directory, "checkout")
    if not os.path.exists(checkout):
        os.mkdir(checkout)
        os.symlink(os.path.join(TOP, "raftctl.py"), os.path.join(checkout, "raftctl.py"))
    with open(os.path.join(checkout, "config.json"), "w", encoding="utf-8") as file:
        json.dump(config, file)
    commands = f"set +e\n{Section(title).block('sh')}true"
    print(run_as_operator(lab, commands, checkout), end="", flush=True)
    return checkout


def install_from_readme(lab, config):
    """Call `follow_readme` for "Install", and expect that raftctl runs on every host."""
    checkout = follow_readme(lab, "Install", config)
    in_parallel(lambda host: lab.run(host, "raftctl wait quorum", quiet=True), HOSTS)
    in_parallel(lab.expect_bytecode, HOSTS)
    in_parallel(lab.copy_program, HOSTS)  # used only by lab.state()
    return checkout
