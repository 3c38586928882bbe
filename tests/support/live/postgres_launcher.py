"""Runs PostgreSQL's agent for a cluster of `postgres.py`, as `raftctl postgres-agent` does for a host's.

Each line of the input is a request in JSON. `serve` takes over this process. Any other verb runs in a fork,
which saves the imports, and the answer is its exit status.
"""

import contextlib
import json
import os
import shutil
import signal
import sys
import traceback

from raftctl.agent import programs, verbs
from raftctl.failover.database.agent_protocol import AgentSite
from raftctl.postgres import (
    data_directory,
    inspection,
    libpq,
    main,
    reconfiguration,
    server,
    standby,
    waiting,
)
from raftctl.postgres.layout import PgCluster
from raftctl.postgres.server import PgServer
from raftctl.postgres.unit import UnitControl
from raftctl.util import codec
from raftctl.util.errors import RaftctlError


def kill_at(step):
    """Kill the process group before the program, order or change of a file that has the number `step`."""
    count = removed = 0

    def count_step(*what):
        nonlocal count
        count += 1
        if count == step:
            print("killed before", *what, flush=True)
            os.killpg(0, signal.SIGKILL)

    def audit(event, arguments):
        nonlocal removed
        if event == "shutil.rmtree":
            removed = 0
        elif event in ("os.remove", "os.rmdir") and not os.path.isabs(arguments[0]):
            removed += 1
            if removed == 20:  # one stands for all the files of a tree
                count_step(event, arguments[0])
        elif event == "subprocess.Popen" and not arguments[0].endswith("pg_controldata"):
            count_step(arguments[0])
        elif event in ("os.rename", "os.remove") and os.path.lexists(arguments[0]):
            count_step(event, *arguments[:2])
        elif event == "os.mkdir" and not (os.path.lexists(arguments[0]) or "/pg_" in arguments[0]):
            count_step(event, arguments[0])

    def order(self, word, original=UnitControl.order):
        count_step(word)
        return original(self, word)

    UnitControl.order = order
    sys.addaudithook(audit)


def extend_timeouts():
    """Neither a busy machine nor a kill of the server may decide a test."""
    wait = libpq.PgConnection._wait
    libpq.PgConnection._wait = lambda self, events, end_s: wait(self, events, end_s + 60)
    server.PLANNED_MS = "600000", "600000"


def limit_disk(directory, free_bytes):
    """Pretend that the disk has `free_bytes`, and gains whatever is removed from `directory`."""
    total = free_bytes + data_directory._measure(directory)
    usage = shutil.disk_usage(directory)
    shutil.disk_usage = lambda path: usage._replace(free=total - data_directory._measure(directory))


def start_agent(request):
    waiting._EFFECT_S = request["effect_s"]
    server._QUICK_STOP_S = request["quick_s"]
    os.environ.update(request["environment"])
    cluster = PgCluster(*request["cluster"])
    agent = main.PostgresAgent(PgServer(cluster), UnitControl(cluster.unit, request["lock"]))
    if os.geteuid() == 0:
        programs.become("postgres")
    return agent


def run_settings_step(agent, step, site, argument=""):
    """Unlike a host's step, this has given up root, so it reaches the unit as the agent does."""

    def systemctl(verb, unit):
        if verb != "restart":
            agent._server.query("select pg_reload_conf()")
        elif not (agent._unit.order("restart") and agent._unit.order("start")):
            raise RaftctlError(f"{unit} has failed")

    reconfiguration.acting_as = contextlib.nullcontext
    reconfiguration.systemctl = systemctl
    main.layout.read_site = lambda: agent._server.cluster
    return json.dumps(codec.encode(main.PostgresCommand().run_setup(step, AgentSite(**site), argument)))


def run_verb(request):
    os.setpgid(0, 0)
    output = os.open(request["output"], os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    for descriptor in 1, 2:
        os.dup2(output, descriptor)
    standby._STREAM_S = request["stream_s"]
    agent = start_agent(request)
    if request["free_bytes"]:
        limit_disk(os.path.dirname(agent._server.data), request["free_bytes"])
    if request["kill_at"]:
        kill_at(request["kill_at"])
    try:
        arguments = request["arguments"]
        is_step = arguments[0] in main.PostgresCommand.setup_steps
        print(run_settings_step(agent, *arguments) if is_step else agent.run(*arguments), flush=True)
    except (RaftctlError, OSError) as error:
        print(error, flush=True)
        return 1
    return 0


def launch():
    os.chdir("/")
    os.umask(0o077)
    extend_timeouts()
    libpq.load()
    "".encode("idna")
    for request in map(json.loads, sys.stdin):
        if request["arguments"] == ["serve"]:
            inspection.TICK_S = inspection.ROUND_S = inspection.ARCHIVE_S = 0.1
            inspection._DUTY_CYCLE = 5
            start_agent(request).serve(verbs.read_calls())
            os._exit(0)
        if child := os.fork():
            print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
            continue
        try:
            os._exit(run_verb(request))
        finally:
            traceback.print_exc()
            os._exit(70)


if __name__ == "__main__":
    launch()
