"""Runs rounds of faults on lab hosts while tracking where a resource is active.

The resource (an application or a VIP) sends a datagram to the operator's machine every few milliseconds:
"TIME HOST RUN_ID EVENT". TIME is the wall clock, which all hosts share, and EVENT is "beat" or "end". A run
that reports no end is taken to have stopped at its last heartbeat.
"""

import contextlib
import json
import random
import re
import subprocess
import threading
import time

from rounds import timeline

from harness.hosts import (
    BOOT_LIMIT_S,
    FAST_ELECTIONS,
    HOSTS,
    RAFTCTL,
    Failed,
    expect,
    only_leader,
    wait_for,
)

PORT = 9999
SETTLE_S = 90
# After this much silence, a run has stopped or its host is frozen.
SILENT_S = 0.5
DELAY_S = 3
MAIN = "systemctl show -p MainPID --value raftctl"
NODE = f"pgrep -P $({MAIN}) -f 'node --node'"

LISTENER = f"""\
import socket
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", {PORT}))
print("ready", flush=True)
while True:
    print(sock.recv(1024).decode(), flush=True)
"""


class HeartbeatListener:
    """Collects the heartbeats of all hosts. Use as a context manager."""

    def __init__(self, lab):
        self._process = subprocess.Popen(
            [*lab.command, "run", "op", "--", "python3", "-c", LISTENER],
            text=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
        )
        self._runs = {}  # (host, run) → [first, last, ended]
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._read, daemon=True)
        expect(self._process.stdout.readline() == "ready\n", "the heartbeat listener did not start")

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exception):
        self._process.kill()
        self._process.wait()
        self._thread.join(10)
        self._process.stdout.close()

    def _read(self):
        for line in self._process.stdout:
            at, host, number, event = line.split()
            with self._lock:
                run = self._runs.setdefault((host, number), [int(at), int(at), False])
                run[1:] = [max(run[1], int(at)), run[2] or event == "end"]

    def lines(self):
        """Return the start and end of every run so far, as `timeline.Line` tuples."""
        with self._lock:
            return [
                line
                for (host, _), (first, last, _) in sorted(self._runs.items())
                for line in ((first, host, "begin"), (last, host, "end"))
            ]

    def running(self):
        """Return the hosts with a recent heartbeat."""
        now = time.time_ns()
        with self._lock:
            return sorted(
                {
                    host
                    for (host, _), (_, last, ended) in self._runs.items()
                    if not ended and now - last < SILENT_S * 1e9
                }
            )


class Round:
    """The context passed to a fault."""

    def __init__(self, lab, listener, leader, rng):
        self.lab = lab
        self.listener = listener
        self.leader = leader
        self.rng = rng
        self.others = [host for host in HOSTS if host != leader]

    def on_leader(self, line, status=0):
        return self.lab.run(self.leader, line, status=status, quiet=True)

    def draw(self, low, high):
        return low + self.rng.random() * (high - low)

    def hold(self):
        """Wait until the resource runs on another host, or for a random time if that is shorter."""
        deadline = time.monotonic() + self.draw(0.2, DELAY_S + 6)
        while time.monotonic() < deadline and not set(self.listener.running()) - {self.leader}:
            time.sleep(0.05)

    def wait_for_takeover(self):
        wait_for("another host takes over", lambda: set(self.listener.running()) - {self.leader}, SETTLE_S)


def shell_fault(line):
    def act(ctx):
        ctx.on_leader(line)
        ctx.hold()

    return act


def suspend(which, low, high):
    """Return a fault that suspends a process for a while. raftctl may kill the process in the meantime."""

    def act(ctx):
        pid = ctx.on_leader(which).strip()
        ctx.on_leader(f"kill -STOP {pid}")
        time.sleep(ctx.draw(low, high))
        ctx.on_leader(f"kill -CONT {pid}", status=None)

    return act


def stop_gracefully(ctx):
    ctx.on_leader("systemctl stop raftctl")
    ctx.hold()
    ctx.on_leader("systemctl start raftctl")


def operator_command(event):
    def act(ctx):
        # Status 1 or 4: the node was no longer the leader.
        ctx.on_leader(f"{RAFTCTL} {event} --timeout 40", status=(0, 1, 4))
        ctx.hold()

    return act


def flap(ctx):
    for _ in range(3):
        ctx.on_leader("touch /run/sick")
        time.sleep(ctx.draw(0.1, 2.0))
        ctx.on_leader("rm /run/sick")
        time.sleep(ctx.draw(0.1, 1.0))


def lose_power(ctx):
    ctx.lab("kill", ctx.leader)
    ctx.hold()
    ctx.lab("boot", ctx.leader, limit_s=BOOT_LIMIT_S)


def cut(*ways):
    """Return a fault that cuts the leader off from its peers. Its heartbeats still reach the operator."""

    def act(ctx):
        for other in ctx.others:
            for way in ways or ("both",):
                pair = {
                    "both": (ctx.leader, other),
                    "out": (ctx.leader, other, "--oneway"),
                    "in": (other, ctx.leader, "--oneway"),
                }[way]
                ctx.lab("cut", *pair)
        ctx.hold()

    return act


def freeze(ctx):
    ctx.lab("pause", ctx.leader)
    ctx.wait_for_takeover()
    ctx.lab("resume", ctx.leader)


# P6 guarantees exclusivity under these faults.
GUARANTEED = {
    "kill -9 of the node": shell_fault(f"kill -9 $({NODE})"),
    "kill -9 of the supervisor": shell_fault(f"kill -9 $({MAIN})"),
    "kill -9 of the whole cgroup": shell_fault("systemctl kill -s KILL raftctl"),
    "SIGSTOP of the node": suspend(NODE, 0.1, 6),
    "SIGSTOP of the supervisor": suspend(MAIN, 1, 10),
    "graceful stop": stop_gracefully,
    "transfer": operator_command("transfer"),
    "drain and undrain": operator_command("drain --force"),
    "check flaps": flap,
    "power loss": lose_power,
    "partition of the leader": cut(),
    "one-way cut, leader cannot send": cut("out"),
    "one-way cut, leader cannot receive": cut("in"),
}
# P6 does not cover these.
NOT_GUARANTEED = {"frozen host": freeze}
UNGUARANTEED_PERIOD = 15


def repair(lab):
    lab("heal")
    for host in HOSTS:
        lab.run(host, "rm -f /run/sick; systemctl is-active raftctl || systemctl start raftctl", quiet=True)
    wait_for("no host is drained", lambda: all(undrained(lab, host) for host in HOSTS), SETTLE_S)


def undrained(lab, host):
    done = lab("run", host, "--", "sh", "-c", f"{RAFTCTL} undrain", check=False)
    expect(done.returncode in (0, 3, 4, 5), f"{host}: undrain: {done.returncode}: {done.stdout}{done.stderr}")
    return done.returncode == 0


def settled(lab, listener, hosts=HOSTS):
    """Return the leader if all other hosts follow it and the resource runs only there, otherwise None."""
    leader = only_leader(lab, hosts)
    return leader if leader and listener.running() == [leader] else None


def sequence(rng, count, only, faults):
    guaranteed, not_guaranteed = faults
    names = [name for name in guaranteed if re.search(only, name)]
    others = [name for name in not_guaranteed if re.search(only, name)]
    found = []
    deck = []
    index = 0
    while len(found) < count:
        if others and (not names or len(found) % UNGUARANTEED_PERIOD == UNGUARANTEED_PERIOD - 1):
            found.append(others[index % len(others)])
            index += 1
        else:
            # Shuffle a full deck, so that all faults are equally frequent.
            deck = deck or sorted(names, key=lambda name: rng.random())
            found.append(deck.pop())
    return found


def run(lab, options, after_round=lambda leader: None, faults=(GUARANTEED, NOT_GUARANTEED)):
    """Run the rounds and print a summary. Raises Failed if P6 is violated.

    `faults` is a pair of dicts from name to function: the faults that P6 covers, and those that it does not.
    """
    guaranteed, not_guaranteed = faults
    rng = random.Random(options.seed)
    seen = {}
    broken = []
    with HeartbeatListener(lab) as listener, logs_on_failure(lab):
        leader = wait_for("one leader that runs the resource", lambda: settled(lab, listener), SETTLE_S)
        after_round(leader)
        for number, name in enumerate(sequence(rng, options.rounds, options.only, faults), 1):
            before = [line for line in listener.lines() if line[2] == "begin"]
            started = max(at for at, host, event in before if host == leader)
            (guaranteed.get(name) or not_guaranteed[name])(Round(lab, listener, leader, rng))
            repair(lab)
            former = leader
            leader = wait_for("one leader that runs the resource", lambda: settled(lab, listener), SETTLE_S)
            if not check_round(listener, (number, name, name in guaranteed), started, (former, leader), seen):
                show_logs(lab)
                broken.append(number)
            after_round(leader)
    show(seen, guaranteed)
    expect(not broken, f"P6 violated: the resource ran on two hosts in rounds {broken}")


@contextlib.contextmanager
def logs_on_failure(lab, hosts=HOSTS):
    """Print the end of each host's journal if the block fails."""
    try:
        yield
    except Failed:
        show_logs(lab, hosts)
        raise


def show_logs(lab, hosts=HOSTS):
    for host in hosts:
        lab.run(host, "journalctl -o short-precise --no-pager -n 60", status=None)


def lines_since(listener, started):
    """Return the start and end of each run that started at or after the given time."""
    every = listener.lines()
    return [line for pair in zip(every[::2], every[1::2]) if pair[0][0] >= started for line in pair]


def check_round(listener, label, started, hosts, seen):
    """Record and print the result of a round. Return False if it violated P6."""
    (number, name, is_guaranteed) = label
    lines = lines_since(listener, started)
    overlaps = timeline.overlaps(lines)
    gaps = [round(gap) for gap in timeline.gaps_ms(lines)]
    row = seen.setdefault(name, [0, 0, []])
    row[:] = [row[0] + 1, row[1] + bool(overlaps), row[2] + gaps]
    suffix = "" if not overlaps else ", OVERLAP" + ("" if is_guaranteed else " (not guaranteed)")
    print(f"{number:3}  {name}: {hosts[0]} -> {hosts[1]}, gaps ms {gaps}{suffix}", flush=True)
    return not overlaps or not is_guaranteed


def show(seen, guaranteed):
    print(f"{'fault':40} rounds     overlaps  gap ms: min median max")
    for name, (count, overlaps, gaps) in sorted(seen.items()):
        ordered = sorted(gaps)
        figures = f"{ordered[0]} {ordered[len(ordered) // 2]} {ordered[-1]}" if ordered else "-"
        suffix = "" if name in guaranteed else "  (not guaranteed)"
        print(f"{name:40} {count:6} {overlaps:12}  {figures}{suffix}")


def arguments(parser, rounds):
    parser.add_argument("--rounds", type=int, default=rounds)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", metavar="PATTERN", default="", help="run only the matching faults")


def config(members, events, **more):
    """Return a config.json with the timing that the rounds assume."""
    return json.dumps(
        {
            "clusterNodes": members,
            "takeover delay": f"{DELAY_S} s",
            "events": events,
            **FAST_ELECTIONS,
            **more,
        }
    )
