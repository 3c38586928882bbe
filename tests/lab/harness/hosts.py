"""Support for the lab programs: boots hosts with `tests/lab/lab` and runs commands on them.

The hosts get only the packed file of this checkout. One program at a time uses the lab. A lab that is already
up is left alone. Exit status of a program: 0 passed, 1 failed, 2 could not run.
"""

import argparse
import concurrent.futures
import contextlib
import fcntl
import functools
import importlib.machinery
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import types

from support.keys import KEY_A
from support.man_pages import display_block

from harness import TOP
from raftctl.util.exit_status import NOT_ALLOWED

LAB = os.path.join(TOP, "tests", "lab", "lab")
RAFTCTL = "python3 /opt/raftctl.pyz"
ETC = "/etc/raftctl/"
MAILBOX = "/root/mail.log"
HOSTS = ("h1", "h2", "h3")
PORT = 8089
SECOND_NETWORK = "10.78.0.0/24"  # of `lab plug`
SOCKET = f"/run/raftctl/{PORT}.sock"
# When using the lab by hand, take this lock too: `flock /tmp/lab.lock COMMAND`.
LOCK = f"/tmp/{os.environ.get('LAB_NAME', 'lab')}.lock"
SECRET = KEY_A.pem.decode(), 0o600
BOOT_LIMIT_S = 600
COMMAND_LIMIT_S = 60
SETTLE_LIMIT_S = 15
# For programs with many elections, which would take much longer with the default timeouts.
FAST_ELECTIONS = {"election min": "500 ms", "election max": "1 s"}
# The settings in `raftctl help timeouts`.
TUNED_TIMEOUTS = {"election min": "300 ms", "election max": "320 ms", "heartbeat": "50 ms"}


class Failed(Exception):
    """An expectation was not met."""


class CannotRun(Exception):
    """The lab is not usable on this machine."""


class Lab:
    """A wrapper for the `lab` command."""

    def __init__(self, directory):
        self.command = [sys.executable, LAB]
        self.directory = directory
        self.log = functools.partial(print, flush=True)

    def __call__(self, *argv, limit_s=COMMAND_LIMIT_S, check=True):
        """Run a `lab` subcommand and return the CompletedProcess."""
        try:
            done = subprocess.run(
                [*self.command, *argv],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=limit_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Failed(f"lab {' '.join(argv)}: timed out after {limit_s} s") from None
        if check and done.returncode:
            raise Failed(f"lab {' '.join(argv)}: status {done.returncode}: {done.stdout}{done.stderr}")
        return done

    def run(self, host, line, *, status=0, quiet=False, limit_s=COMMAND_LIMIT_S):
        """Run a shell command on a host and return its standard output.

        `status` is the expected exit status, a tuple of them, or None to accept any.
        """
        done = self("run", host, "--", "sh", "-c", line, check=False, limit_s=limit_s)
        if not quiet:
            output = (done.stdout + done.stderr).strip().replace("\n", "\n        ")
            self.log(f"    {host}# {line}" + (f"\n        {output}" if output else ""))
        if status is not None and done.returncode not in (status if isinstance(status, tuple) else (status,)):
            raise Failed(
                f"{host}: {line}: status {done.returncode}, expected {status}: {done.stdout}{done.stderr}"
            )
        return done.stdout

    def switch(self, *argv):
        """Log and run a subcommand that changes power or connectivity."""
        self.log(f"    lab {' '.join(argv)}")
        self(*argv, limit_s=BOOT_LIMIT_S)

    @contextlib.contextmanager
    def quiet_unless_failed(self):
        """Buffer the command log, and print it only if the block fails."""
        output = []
        log = self.log
        self.log = output.append
        try:
            yield
        except Failed:
            log("\n".join(output))
            raise
        finally:
            self.log = log

    def write(self, host, files):
        """Write files to /etc/raftctl on a host. `files` maps names to (text, mode)."""
        with tempfile.TemporaryDirectory(dir=self.directory) as directory:
            for name, (text, mode) in files.items():
                with open(os.path.join(directory, name), "w", encoding="utf-8") as file:
                    file.write(text)
                os.chmod(file.name, mode)
            self("push", *(os.path.join(directory, name) for name in files), f"{host}:{ETC}")

    def pack(self, *options):
        """Build raftctl.pyz from this checkout, with these options of `raftctl pack`."""
        target = os.path.join(self.directory, "raftctl.pyz")
        subprocess.run(
            [sys.executable, "-B", os.path.join(TOP, "raftctl.py"), "pack", *options, "-o", target],
            check=True,
            capture_output=True,
            cwd=self.directory,
        )

    def compile_program(self):
        """Add bytecode for h1's Python to raftctl.pyz. Without it, polling uses most of a lab's CPU time."""
        self.copy_program("h1")
        self.run("h1", f"{RAFTCTL} pack --compile -o /opt/compiled", quiet=True)
        self("pull", "h1:/opt/compiled", os.path.join(self.directory, "raftctl.pyz"))
        self.run("h1", "rm /opt/compiled /opt/raftctl.pyz && sync", quiet=True)

    def copy_program(self, host):
        """Copy raftctl.pyz to a host."""
        self("push", os.path.join(self.directory, "raftctl.pyz"), f"{host}:/opt/")

    def install_program(self, host):
        """Give a host the command `raftctl` and the secret."""
        self.copy_program(host)
        self.run(host, f"{RAFTCTL} pack --compile -o /usr/local/bin/raftctl", quiet=True)
        self.write(host, {"secret": SECRET})

    def expect_bytecode(self, host):
        """Expect the host's Python to load /usr/local/bin/raftctl from bytecode."""
        probe = "import raftctl; print(raftctl.__file__)"
        path = self.run(host, f"PYTHONPATH=/usr/local/bin/raftctl python3 -c '{probe}'", quiet=True).strip()
        expect(path.endswith(".pyc"), f"{host} runs raftctl from source: {path}")

    def state(self, host, options=""):
        """Return the state of the host's node, or "-" if the daemon does not respond."""
        output = self.run(host, f"{RAFTCTL} {options} state", status=None, quiet=True).strip()
        if not output:
            return "-"
        try:
            state = json.loads(output)["state"]
        except (ValueError, KeyError, TypeError):
            raise Failed(f"{host}: state prints {output!r}") from None
        expect(
            output == f'{{ "state": "{state}" }}',
            f"{host}: state prints {output!r}, not in the documented form",
        )
        return state


def load_lab():
    """Import the program `lab`, to look at the hosts without starting a process."""
    loader = importlib.machinery.SourceFileLoader("lab", LAB)
    module = types.ModuleType(loader.name)
    module.__file__ = LAB
    loader.exec_module(module)
    return module


def expect(holds, message):
    if not holds:
        raise Failed(message)


def wait_for(what, condition, limit_s=SETTLE_LIMIT_S):
    """Poll `condition` and return its first true result. Raises Failed on timeout."""
    end = time.monotonic() + limit_s
    while True:
        found = condition()
        if found:
            return found
        expect(time.monotonic() < end, f"timed out after {limit_s} s waiting for: {what}")
        time.sleep(0.2)


def only_leader(lab, hosts):
    """Return the leader if there is exactly one and all other hosts are followers, otherwise None."""
    states = {host: lab.state(host) for host in hosts}
    if sorted(states.values()) != ["FOLLOWER"] * (len(hosts) - 1) + ["LEADER"]:
        return None
    return max(hosts, key=states.get)


def power_loss(lab, *hosts):
    lab("kill", *hosts)
    lab("boot", *hosts, limit_s=BOOT_LIMIT_S)


def wipe(lab):
    """Replace HOSTS with new ones."""
    lab("kill", *HOSTS)
    lab("boot", *HOSTS, "--wiped", limit_s=BOOT_LIMIT_S)


def in_parallel(act, hosts):
    """Call `act(host)` for all hosts concurrently and return the results."""
    with concurrent.futures.ThreadPoolExecutor(len(hosts)) as pool:
        return list(pool.map(act, hosts))


def install(lab, host, files, before="true", after="true"):
    """Install and start raftctl with `files` in /etc/raftctl. `before` and `after` are shell commands."""
    lab.copy_program(host)
    lab.write(host, files)
    lab.run(host, f"{before} && {RAFTCTL} svcinstall --now && {after}")


def move_data(lab, host, command=f"{RAFTCTL} svcinstall --now"):
    """Expect `svcinstall` to refuse, and follow `raftctl help data directory`."""
    refusal = lab.run(host, f"{command} 2>&1", status=NOT_ALLOWED)
    old = re.search(r"still in (\S+);", refusal)
    new = re.search(r"(?:is now|move it to) (/[^\s,]+)", refusal)
    expect(old and new, f"the directories are not named in {refusal!r}")
    move = display_block("raftctl-operations.7", 'mv -T "$OLD"').strip()
    program = command.partition(" svcinstall")[0]
    lab.run(host, f"OLD={old[1]} NEW={new[1]}; {move} && {program} inspect && {command}")


def install_mail(lab):
    """Give every host a `mail` that appends each message to MAILBOX, followed by a form feed."""
    script = f"#!/bin/sh\n{{ cat; printf '\\f'; }} >> {MAILBOX}\nsync {MAILBOX}\n"
    line = f"printf %s {shlex.quote(script)} > /usr/bin/mail && chmod 755 /usr/bin/mail && sync"
    in_parallel(lambda host: lab.run(host, line, quiet=True), HOSTS)


def addresses(lab):
    """Return the node addresses of HOSTS."""
    rows = [line.split() for line in lab("status").stdout.splitlines()]
    found = {row[0]: row[1] for row in rows if len(row) > 1}
    return [f"tcp://{found[host]}:{PORT}" for host in HOSTS]


@contextlib.contextmanager
def lock_lab():
    """Lock the lab for this program, reusing a lock inherited from `flock LOCK`."""
    with contextlib.ExitStack() as stack:
        lock = held_lock()
        if lock is None:
            lock = stack.enter_context(open(LOCK, "a", encoding="utf-8")).fileno()
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"waiting for {LOCK}: another program is using the lab", flush=True)
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def held_lock():
    """Return the lock's file descriptor if it was inherited from `flock`, otherwise None."""
    for number in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(number), os.stat(LOCK)):
                return number
    return None


def on_hosts(lab, releases, act):
    """Boot one host per entry of `releases` (None for the default), call `act(lab)`, and remove them."""
    deps = lab("deps", check=False, limit_s=BOOT_LIMIT_S)
    if deps.returncode:
        raise CannotRun(f"the lab is unavailable: {(deps.stderr or deps.stdout).strip()}")
    lab.pack()
    with lock_lab():
        present = [
            line.split()[0] for line in lab("status", check=False).stdout.splitlines() if line.startswith("h")
        ]
        if present:
            raise CannotRun(f"a lab is already up ({' '.join(present)}); run: lab down")
        try:
            for count, release in enumerate(releases, 1):
                if releases[count : count + 1] != (release,):
                    lab("up", str(count), *(["--release", release] if release else []), limit_s=BOOT_LIMIT_S)
            lab.compile_program()
            act(lab)
        finally:
            lab("down", check=False)


def one_of(names):
    """Return an argparse type for a list of `names`. Before Python 3.12, `choices` rejects an empty list."""

    def check(text):
        if text not in names:
            raise argparse.ArgumentTypeError(f"choose from {', '.join(names)}")
        return text

    return check


def run_program(name, parser, arguments, act, mixed=(), count=None):
    """Run `act(lab, options)` on fresh hosts and return the exit status.

    `mixed` lists the Debian release of each host. Otherwise there are `count` hosts (default: those in
    HOSTS) of the same release.
    """
    if not mixed:
        parser.add_argument("--release", help="Debian release of the hosts, which sets the Python version")
    options = parser.parse_args(arguments)
    # Treat SIGTERM like Ctrl-C, so that the hosts are removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = tempfile.mkdtemp(prefix="raftctl-lab-")
    try:
        releases = mixed or (options.release,) * (count or len(HOSTS))
        on_hosts(Lab(directory), releases, lambda lab: act(lab, options))
    except CannotRun as reason:
        print(f"{name}: cannot run: {reason}", file=sys.stderr)
        return 2
    except Failed as failure:
        print(f"{name}: FAILED: {failure}")
        return 1
    except KeyboardInterrupt:
        return 130
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    print(f"{name}: passed")
    return 0
