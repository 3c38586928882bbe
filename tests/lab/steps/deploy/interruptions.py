"""The steps of `deploy` that interrupt the command at each of its steps, in several ways, and repeat it."""

import contextlib
import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path

from harness.hosts import ETC, HOSTS, expect, wait_for

from raftctl.version import __version__
from steps.deploy.completed import CHECK, RESTART_KEY, WRONG_MONITOR, expect_rotated
from steps.deploy.site import LIMIT_S, NGINX, PROGRAM, SERVERS, VIP, WITNESS

_STEP = re.compile(
    r"h\d: (checked|saving|trying|applying|confirming|moving|finishing|starting (raftctl|the units)|"
    r"reloading the database|(?P<alone>(restarting|upgrading) raftctl(?!\.)|restarting the database.*))"
)
# Each phase of a rotation has the same steps.
_PHASE = re.compile(r"all hosts now \w+")
_DROP_SSH = "table inet ssh { chain out { type filter hook output priority 0; tcp dport 22 drop; }; }"
# Long enough for a step to begin on the hosts, and too short for a restart.
_INTO_STEP_S = 0.3


def _press_ctrl_c(site, deployment):
    os.killpg(deployment.pid, signal.SIGINT)


def _close_connections(site, deployment):
    """Kill the command's ssh processes, which the hosts notice at once."""
    time.sleep(_INTO_STEP_S)
    for children in Path(f"/proc/{deployment.pid}/task").glob("*/children"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for pid in children.read_text().split():
                os.kill(int(pid), signal.SIGKILL)


def _vanish(site, deployment):
    """End the command and its connections without a word to the hosts, like a laptop that loses power."""
    subprocess.run(site.as_operator("nft", _DROP_SSH), check=True)
    deployment.kill()
    subprocess.run(site.as_operator("ss", "--kill", "dport = :22"), check=True, capture_output=True)
    subprocess.run(site.as_operator("nft", "delete table inet ssh"), check=True)


WAYS = (_press_ctrl_c, _close_connections)


def _steps(deployment):
    """Yield a name for each step as it is announced. Hosts that take a step together share its name."""
    phase = ""
    for line in iter(deployment.read_line, ""):
        if match := _PHASE.search(line):
            phase = match[0]
        elif match := _STEP.match(line):
            yield phase, match[0 if match["alone"] else 1]


def _interrupt_each_step(site, way, *options, has_vip=True, **keywords):
    """Interrupt the command at its first new step, and repeat until it has none. Return the last result."""
    request = f"curl -fsS -m 1 http://{VIP}/"
    seen = set()
    while True:
        deployment = site.start(*options, **keywords)
        step = next((step for step in _steps(deployment) if step not in seen), None)
        if step is None:
            expect(len(seen) > 2, f"the command has had only these steps: {seen}")
            return deployment.finish()
        seen.add(step)
        site.lab.log(f"    {way.__name__.strip('_')}")
        way(site, deployment)
        result = deployment.finish()
        if has_vip:
            wait_for("nginx answers on the VIP", lambda: site.run(WITNESS, request, None, True), LIMIT_S / 2)
        if result.status == 0:
            expect("finishing" in step, f"the command was not interrupted at {step}")
            return result


def finish_despite(site, way, *options, **keywords):
    """Interrupt the command in that `way` at each of its steps, and expect its repetitions to finish it."""
    status = _interrupt_each_step(site, way, *options, **keywords).status
    expect(status == 0, f"the last repetition has exited with {status}")
    site.expect_deployed()


def interrupted_installation(site):
    """A first installation is interrupted. The nginx that already runs is never stopped."""
    for index, way in enumerate(WAYS):
        if index:
            site.lab("kill", *HOSTS)
            site.replace(*HOSTS)
            (site.directory / "secret").unlink()
        process = site.run("h2", "systemctl enable -q --now nginx && cat /run/nginx.pid")
        finish_despite(site, way, has_vip=False)
        expect(site.run("h2", "cat /run/nginx.pid") == process, "nginx was restarted")


def _interrupt_reload(site, ways):
    site.install()
    before = json.dumps(site.config)
    site.configure(monitor=CHECK)
    with site.client():
        for way in ways:
            finish_despite(site, way)
            site.deploy("--rollback")
            site.expect_file("config.json", text=before)


def interrupted_reload(site):
    """The addition of a monitor is interrupted. The client never is, and --rollback still works."""
    _interrupt_reload(site, WAYS)


def vanished_operator(site):
    """The same, but the hosts are not told that the connections are gone."""
    _interrupt_reload(site, [_vanish])


def interrupted_restart(site):
    """A change that needs a restart is interrupted. With all repetitions, it costs one switchover."""
    site.install()
    for seconds, way in enumerate(WAYS, 4):
        site.configure(**{RESTART_KEY: f"{seconds} s"})
        with site.client(interruptions=1):
            finish_despite(site, way)


def interrupted_upgrade(site):
    """An upgrade is interrupted. The client never is."""
    old = site.earlier_release()
    site.install_by_hand(program=old)
    for index, way in enumerate(WAYS):
        if index:
            site.on(HOSTS, f"python3 /opt/{old} pack --compile -o {PROGRAM} && raftctl svcinstall")
            site.on(HOSTS, "raftctl svcrestart")
        with site.client():
            finish_despite(site, way)
        versions = {row["version"] for row in site.status(WITNESS)["members"]}
        expect(versions == {__version__}, f"the hosts run {versions}")


def interrupted_rotation(site):
    """A rotation is interrupted. The client never is."""
    site.install()
    with site.client():
        for way in WAYS:
            old = (site.directory / "secret").read_text()
            finish_despite(site, way, "--rotate-secret")
            expect_rotated(site, old)


@contextlib.contextmanager
def _undoing(site, interruptions):
    """Expect the block to leave the files as they were, and nginx running and enabled on both servers."""
    before = site.run(SERVERS[0], f"cat {ETC}config.json", quiet=True)
    with site.client(interruptions):
        yield
        site.settle()
    site.expect_file("config.json", text=before)
    site.on(SERVERS, "systemctl is-active nginx && systemctl is-enabled nginx")


def _prepare_to_list_nginx(site, monitor):
    site.on(SERVERS, "systemctl enable -q --now nginx")
    site.install(services=None, check=CHECK)
    site.configure(services=[NGINX], check=None, monitor=monitor)


def interrupted_rollback(site):
    """--rollback is interrupted while it gives nginx back to both servers."""
    _prepare_to_list_nginx(site, CHECK)
    for way in WAYS:
        with _undoing(site, interruptions=1):
            site.deploy()
            result = _interrupt_each_step(site, way, "--rollback")
            expect(result.status == 0 or "no deployment" in result.output, "the last repetition has failed")


def interrupted_trial(site):
    """A trial that fails is interrupted, and then the rollback after it. Each rollback may move nginx."""
    _prepare_to_list_nginx(site, WRONG_MONITOR)
    with _undoing(site, interruptions=2):
        for way, text in zip(WAYS, ("waiting for the new monitor", "applying the change")):
            deployment = site.start()
            deployment.read_until(text)
            way(site, deployment)
            deployment.finish()
        site.deploy(status=1, says=["restored"])


STEPS = (
    interrupted_installation,
    interrupted_reload,
    vanished_operator,
    interrupted_restart,
    interrupted_upgrade,
    interrupted_rotation,
    interrupted_rollback,
    interrupted_trial,
)
