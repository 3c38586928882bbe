"""An operator's directory, ssh key and client, and hosts with sshd, sudo and nginx, for `deploy`."""

import contextlib
import json
import os
import select
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import NamedTuple

from harness import mixed_versions, repository
from harness.hosts import BOOT_LIMIT_S, ETC, HOSTS, SECRET, TOP, Failed, expect, in_parallel, wait_for

*SERVERS, WITNESS = HOSTS
VIP = "10.77.0.50"
NGINX = "nginx.service"
PROGRAM = "/usr/local/bin/raftctl"
CHECKOUT = (sys.executable, os.path.join(TOP, "raftctl.py"))
CONFIG = {"clusterNodes": SERVERS, "witness": WITNESS, "vip": VIP, "services": [NGINX]}
LIMIT_S = 180
_SERVER_KEYS = ("vip", "services", "check", "monitor", "fence", "same", "replication")
_PACKAGES = ("openssh-server", "sudo", "nginx", "curl")
# Each answer names the host and the process, so a client notices even a restart that fails no request.
_NGINX_CONF = """\
pid /run/nginx.pid;
events {}
http { access_log off; server { listen 80; return 200 "$hostname $pid"; } }
"""
_PREPARE = """\
printf %s {nginx} > /etc/nginx/nginx.conf && systemctl disable --now nginx &&
useradd -m -p '*' admin && echo 'admin ALL=NOPASSWD: ALL' > /etc/sudoers.d/admin &&
for user in root admin; do
    echo {key} | runuser -l $user -c 'mkdir -p .ssh && cat > .ssh/authorized_keys' || exit
done && systemctl start ssh && sync -f /etc"""
# Prints each answer that differs from the one before, or "-" for a failure, until its input ends.
_CLIENT = f"""\
import http.client, select, sys
last = None
while True:
    is_over = select.select([sys.stdin], [], [], 0.05)[0]
    connection = http.client.HTTPConnection("{VIP}", timeout=2)
    try:
        connection.request("GET", "/")
        answer = connection.getresponse().read().decode()
    except (OSError, http.client.HTTPException):
        answer = "-"
    connection.close()
    if answer != last:
        print(answer, flush=True)
    last = answer
    if is_over and answer != "-":
        break
"""
# Runs a command on a terminal. The first argument is a JSON list of [prompt, answer], in their order.
_TERMINAL = """\
import json, os, pty, sys
answers, shown = json.loads(sys.argv[1]), ""
def read(terminal):
    global shown
    data = os.read(terminal, 4096)
    shown += data.decode(errors="replace")
    if answers and answers[0][0] in shown:
        shown = ""
        os.write(terminal, answers.pop(0)[1].encode() + b"\\n")
    return data
status = os.waitstatus_to_exitcode(pty.spawn(sys.argv[2:], read))
sys.exit(f"not asked: {answers}" if answers else status)
"""
_SNAPSHOT = f"""\
find {ETC} {PROGRAM} /etc/.raftctl* /etc/systemd/system ! -type d -printf '%p %i %T@ %m %u\\n' 2>&1 | sort
systemctl show -p InvocationID raftctl nginx"""


class Result(NamedTuple):
    status: int
    output: str  # both streams
    seconds: float


class Deployment:
    """A running `raftctl deploy`, in its own process group. `output` is what has been read so far."""

    def __init__(self, argv, log):
        self.output = ""
        self._log = log
        self._started = time.monotonic()
        self._process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=0,
            start_new_session=True,
        )
        self.pid = self._process.pid

    def read_line(self):
        """Return the next line, or "" at the end."""
        left_s = max(0, self._started + LIMIT_S - time.monotonic())
        if not select.select([self._process.stdout], [], [], left_s)[0]:
            self.kill()
            raise Failed(f"deploy has not ended after {LIMIT_S} s:\n{self.output}")
        line = self._process.stdout.readline().decode(errors="replace")
        self.output += line
        if line:
            self._log(f"      {time.monotonic() - self._started:5.1f} {line.rstrip()}")
        return line

    def read_until(self, text):
        while text not in (line := self.read_line()):
            expect(line, f"deploy has ended without printing {text!r}")

    def finish(self):
        while self.read_line():
            pass
        self._process.stdout.close()
        result = Result(self._process.wait(), self.output, time.monotonic() - self._started)
        self._log(f"      {result.seconds:5.1f} exit status {result.status}")
        expect("Traceback" not in self.output, "deploy has crashed")
        return result

    def kill(self):
        if self._process.poll() is None:
            os.killpg(self.pid, signal.SIGKILL)


class Site:
    """Fresh hosts without raftctl, and a directory with only config.json. nginx is stopped and disabled.

    `config` holds the keys of that file, and `archive` is from `download`. Its exit kills any deployment.
    """

    def __init__(self, lab, archive, release):
        self.lab = lab
        self.home = Path(tempfile.mkdtemp(dir=lab.directory))
        self.directory = self.home / "site"
        self.directory.mkdir()
        self.config = {}
        self.configure(**CONFIG)
        self._archive = archive
        self._release = ["--release", release] if release else []
        self._deployments = []
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.home / "key"], check=True)
        self.log_in_as("root")
        self.prepare(HOSTS)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for deployment in self._deployments:
            deployment.kill()

    # --- the hosts

    def run(self, host, line, status=0, quiet=False):
        return self.lab.run(host, line, status=status, quiet=quiet, limit_s=LIMIT_S).strip()

    def on(self, hosts, line, status=0, quiet=False):
        """Run a shell command on all `hosts` at once, and return their outputs."""
        return in_parallel(lambda host: self.run(host, line, status, quiet), hosts)

    def prepare(self, hosts):
        """Admit the operator's key as root and as admin, who has sudo, and learn the hosts' keys."""
        key = (self.home / "key.pub").read_text().strip()

        def prepare(host):
            if self._archive:
                repository.add(self.lab, host, self._archive)
                repository.install(self.lab, host, " ".join(_PACKAGES))
            self.run(host, _PREPARE.format(nginx=shlex.quote(_NGINX_CONF), key=shlex.quote(key)), quiet=True)
            return f"{host} {self.run(host, 'cat /etc/ssh/ssh_host_ed25519_key.pub', quiet=True)}\n"

        with (self.home / "known_hosts").open("a") as file:
            file.writelines(in_parallel(prepare, hosts))

    def add_hosts(self, count):
        """Boot the hosts up to that number, and return the names of all."""
        hosts = [f"h{number}" for number in range(1, count + 1)]
        self.lab("up", str(count), *self._release, limit_s=BOOT_LIMIT_S)
        self.prepare(hosts[len(HOSTS) :])
        return hosts

    def replace(self, *hosts):
        """Give `hosts`, which are off, new disks."""
        self.lab.switch("boot", *hosts, "--wiped")
        self.prepare(hosts)

    def install_by_hand(self, hosts=HOSTS, program="raftctl.pyz", config=None, secret=SECRET):
        """Follow the manual's steps on each host. `program` is a file in the lab's directory."""

        def install(host):
            self.lab("push", os.path.join(self.lab.directory, program), f"{host}:/opt/")
            self.lab.write(
                host, {"secret": secret, "config.json": (json.dumps(config or self.config), 0o644)}
            )
            self.run(host, f"python3 /opt/{program} pack --compile -o {PROGRAM} && raftctl svcinstall --now")

        in_parallel(install, hosts)

    def earlier_release(self, name=mixed_versions.OLD):
        """Create the file `name` of `mixed_versions` in the lab's directory, and return that name."""
        mixed_versions.pack_versions(self.lab.directory, name)
        return name

    def status(self, host):
        return json.loads(self.run(host, "raftctl status --json", None, quiet=True) or "{}")

    def settle(self, hosts=HOSTS):
        """Wait until none of `hosts` reports a problem, and return the one that runs the resources."""

        def active():
            replies = in_parallel(self.status, hosts)
            codes = {problem["code"] for reply in replies for problem in reply.get("problems", ())}
            if not all(replies) or codes - {"leader_flapping"}:
                return None
            states = [reply["resources"]["state"] for reply in replies]
            return [host for host, state in zip(hosts, states) if state == "running"]

        try:
            (leader,) = wait_for("the resources run without a problem", active, LIMIT_S / 2)
        except Failed:
            self.on(hosts, "raftctl status", None)
            raise
        return leader

    def roles(self):
        """Settle, and return the leader and the standby."""
        leader = self.settle()
        return leader, next(host for host in SERVERS if host != leader)

    def files(self, host):
        """Return name → "mode owner" for the files in /etc/raftctl that are not hidden."""
        listing = self.run(host, f"find {ETC} -type f ! -name '.*' -printf '%P\\0%m %u\\0'", quiet=True)
        fields = listing.split("\0")
        return dict(zip(fields[::2], fields[1::2]))

    def expect_file(self, name, hosts=HOSTS, text=None):
        """Expect `hosts` to have the directory's file `name`, or else one with `text`."""
        text = (self.directory / name).read_text() if text is None else text
        for host, found in zip(hosts, self.on(hosts, f"cat {shlex.quote(ETC + name)}", quiet=True)):
            if name == "config.json" and host == json.loads(text).get("witness"):
                keys = {key: value for key, value in json.loads(text).items() if key not in _SERVER_KEYS}
                is_same = json.loads(found.partition("\n")[2]) == keys
            else:
                is_same = found == text.strip()
            expect(is_same, f"{host} has another {name}")

    def expect_deployed(self, hosts=HOSTS):
        """Expect `hosts` to run with the directory's files, without leftovers. Return the leader."""
        leader = self.settle(hosts)
        self.expect_file("config.json", hosts)
        self.expect_file("secret", hosts)
        leftovers = "ls -d /etc/.raftctl* /run/raftctl-deploy.*/ 2> /dev/null"
        wait_for("no temporary files", lambda: not any(self.on(hosts, leftovers, None, quiet=True)))
        return leader

    @contextlib.contextmanager
    def unchanged(self, hosts=HOSTS):
        """Fail if the block writes a file of raftctl on `hosts`, or restarts raftctl or nginx."""
        before = self.on(hosts, _SNAPSHOT, quiet=True)
        yield
        for host, old, new in zip(hosts, before, self.on(hosts, _SNAPSHOT, quiet=True)):
            changes = sorted(set(old.splitlines()) ^ set(new.splitlines()))
            expect(not changes, f"{host} has changed: {changes}")

    # --- the operator's machine

    def as_operator(self, *argv):
        """Return the command that runs `argv` in the lab's network, where the hosts' names resolve."""
        return [*self.lab.command, "run", "op", "--", *map(str, argv)]

    def log_in_as(self, user, more=""):
        """Write the operator's ssh configuration. The lines in `more` take precedence."""
        (self.home / "ssh_config").write_text(
            f"{more}\nHost *\nUser {user}\nIdentityFile {self.home}/key\nIdentitiesOnly yes\n"
            f"IdentityAgent none\nUserKnownHostsFile {self.home}/known_hosts\n"
        )

    def configure(self, **keys):
        """Change keys in the directory's config.json. None removes one."""
        self.config = {key: value for key, value in {**self.config, **keys}.items() if value is not None}
        self.save("config.json", json.dumps(self.config))

    def save(self, name, text, mode=0o644):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)

    def copy_directory(self):
        return shutil.copytree(self.directory, Path(tempfile.mkdtemp(dir=self.home), "site"))

    def start(self, *options, program=CHECKOUT, directory=None):
        self.lab.log(f"    op# raftctl deploy site/ {' '.join(options)}")
        # A shell's background job would pass on that it ignores Ctrl-C.
        env = "env", "--default-signal=INT", f"RAFTCTL_SSH=ssh -F {self.home}/ssh_config"
        argv = self.as_operator(*env, *program, "deploy", directory or self.directory, *options)
        self._deployments.append(Deployment(argv, self.lab.log))
        return self._deployments[-1]

    def deploy(self, *options, status=0, says=(), **keywords):
        """Run the command, and expect its exit status, and each text of `says` in its output."""
        result = self.start(*options, **keywords).finish()
        expect(result.status == status, f"deploy has exited with {result.status}, not {status}")
        for text in says:
            expect(text in result.output, f"deploy does not say {text!r}")
        return result

    def install(self, **keys):
        """Deploy for the first time, and return the leader and the standby."""
        self.configure(**keys)
        self.deploy()
        return self.roles()

    def refuse(self, *options, status, says, hosts=HOSTS, **keywords):
        """Like `deploy`, and expect that nothing changes on `hosts`."""
        with self.unchanged(hosts):
            return self.deploy(*options, status=status, says=says, **keywords)

    @contextlib.contextmanager
    def client(self, interruptions=0):
        """Fail if a client of the VIP is interrupted more often during the block, or not served after it."""
        answers = []
        argv = self.as_operator(sys.executable, "-ISc", _CLIENT)
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            reader = threading.Thread(target=lambda: answers.extend(map(str.strip, process.stdout)))
            reader.start()
            try:
                wait_for("nginx answers on the VIP", lambda: set(answers) - {"-"}, LIMIT_S / 2)
                yield
                process.stdin.close()
                wait_for("nginx answers on the VIP again", lambda: process.poll() == 0, LIMIT_S / 2)
            finally:
                process.kill()
                reader.join()
                self.lab.log(f"    the client saw: {answers}")
        count = sum(answer != "-" for answer in answers) - 1
        expect(count <= interruptions, f"the client was interrupted {count} times, not {interruptions}")


def on_terminal(*answers, program=CHECKOUT):
    """Return a `program` for `Site.deploy` that expects each (prompt, answer) in turn."""
    return sys.executable, "-ISc", _TERMINAL, json.dumps(answers), *program


def download(lab, *more):
    """Return the archive with the packages that the hosts need, and `more`, or None if they have them."""
    packages = (*_PACKAGES, *more)
    missing = lab.run(HOSTS[0], f"dpkg -s {' '.join(packages)} >&2 || echo yes", quiet=True)
    return repository.download(lab, HOSTS[0], packages) if missing else None
