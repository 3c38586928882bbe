"""Real daemons with a fake replicated database."""

from __future__ import annotations

from support.fakes.database_agent import FakeDatabase
from support.live.cluster import SHORT_ELECTIONS, Cluster, wait_for


class Pair(Cluster):
    """Two servers and a witness. Only the first has data."""

    def __init__(self, directory):
        super().__init__(directory, 3, **{"takeover delay": "1 s"}, **SHORT_ELECTIONS)
        self.databases = [FakeDatabase(directory, "one", ["first"]), FakeDatabase(directory, "two")]
        for number, host in enumerate(self.hosts):
            host.settings["name"] = f"h{number + 1}"
            if number < 2:
                host.settings["replication"] = {"run": self.databases[number].agent, "maxLag": "3 s"}
            else:
                host.settings["priority"] = 0
            host.write_config()

    def wait_for_primary(self, number):
        database = self.databases[number]
        wait_for(lambda: database["role"] == "primary", lambda: self.hosts[number].log_text())

    def wait_for_replica(self, number):
        primary, replica = self.databases[1 - number], self.databases[number]
        wait_for(lambda: replica["history"] == primary["history"], lambda: self.hosts[number].log_text())
