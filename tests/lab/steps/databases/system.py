"""What the systems that `databases` compares have in common."""

import contextlib
import itertools
import shlex
import time

from harness.hosts import in_parallel, wait_for

from steps.replication.site import session

LIMIT_S = 120
PERIOD_S = 0.02
numbers = itertools.count(1)


def address_of(host):
    return f"10.77.0.{10 + int(host[1:])}"


def write_file(path, text):
    return f"printf %s {shlex.quote(text)} > {path}"


class System:
    """Three hosts with a database on the first two. `primary` is as of `settle`."""

    packages = ()
    # A fault falls at a random point in a period of this length.
    cycle_s = 1

    def __init__(self, database):
        self.database = database
        self.lab = None
        self.hosts = self.servers = ()
        self.primary = self.replica = self.voter = ""

    def place(self, lab, number):
        self.lab = lab
        self.hosts = tuple(f"h{3 * number + each}" for each in (1, 2, 3))
        self.servers, self.voter = self.hosts[:2], self.hosts[2]

    def run(self, host, line, status=0):
        return self.lab.run(host, line, status=status, quiet=True, limit_s=LIMIT_S).strip()

    def on(self, hosts, line):
        in_parallel(lambda host: self.run(host, line), hosts)

    def targets(self, _stack):
        """Return a function that gives the addresses for the next write, in the order to try them."""
        return lambda: list(map(address_of, self.servers))

    def ask(self, host, request):
        with contextlib.suppress(OSError), session(self.database, address_of(host)) as client:
            return request(client)
        return None

    def settle(self):
        """Wait until there is one primary, whose writes reach a replica that could take over."""

        def is_settled():
            primaries = [host for host in self.servers if self.ask(host, lambda client: client.is_primary())]
            if len(primaries) != 1:
                return False
            (self.primary,), (self.replica,) = primaries, set(self.servers) - set(primaries)
            value = next(numbers)
            self.ask(self.primary, lambda client: client.add(value))
            time.sleep(0.1)
            return self.ask(self.replica, lambda client: value in client.values()) and self.is_ready()

        wait_for(f"{self.hosts} settle", is_settled, LIMIT_S)
