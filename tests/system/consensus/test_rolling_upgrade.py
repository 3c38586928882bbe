"""Rolling upgrade and rollback across a format level, while clients write (P3.7)."""

from __future__ import annotations

import threading

from support.live.cluster import WAIT_TIMEOUT_S, Cluster, Host, free_ports, wait_for
from support.live.other_release import other_release

from raftctl.util.exit_status import DISK, DONE, NO


class Writer:
    """Writes consecutive keys through all hosts, and records the acknowledged ones."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.acknowledged = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exception):
        self._stop.set()
        self._thread.join()

    def _run(self):
        number = 0
        while not self._stop.wait(0.01):
            number += 1
            host = self._cluster.hosts[number % len(self._cluster.hosts)]
            if host.request("put", key=f"k{number}", value=str(number)).get("revision"):
                self.acknowledged.append(number)

    def wait_for_progress(self):
        before = len(self.acknowledged)
        wait_for(lambda: len(self.acknowledged) > before + 3, "writes are acknowledged")


def replace(cluster, writer, host, program):
    """Restart `host` with another release."""
    assert host.stop() == DONE
    host.program = program
    host.start()
    cluster.leader()
    writer.wait_for_progress()


def test_p3_7_rollback_is_possible_until_upgrade_is_finished(tmp_path):
    older = ()
    newer = other_release(tmp_path / "next", ("version.py", "FORMAT_LEVEL = 1\n", "FORMAT_LEVEL = 2\n"))
    with Cluster(tmp_path, 3) as cluster:
        cluster.start().leader()
        first, second, third = cluster.hosts
        with Writer(cluster) as writer:
            replace(cluster, writer, first, newer)
            replace(cluster, writer, second, newer)
            refused = first.raftctl("upgrade", "--finish", "--yes")
            assert refused.returncode == NO and third.name in refused.stderr.decode()
            replace(cluster, writer, first, older)
            replace(cluster, writer, first, newer)
            replace(cluster, writer, third, newer)
            wait_for(lambda: third.request("status").get("nextFormatLevel") == 2, "the upgrade can finish")

            finished = third.raftctl("upgrade", "--finish", "--yes")
            assert finished.returncode == DONE and b"format level 2" in finished.stdout, finished
            wait_for(
                lambda: all(host.request("status").get("formatLevel") == 2 for host in cluster.hosts),
                "level 2 everywhere",
            )
            assert second.stop() == DONE
            second.program = older
            second.start()
            assert second.supervisor.wait(WAIT_TIMEOUT_S) == DISK
            second.wait_for_log("format level 2, but this release supports only 1; install the release")
            second.program = newer
            second.start()
            cluster.leader()
            writer.wait_for_progress()

            empty = Host(str(tmp_path), free_ports(1)[0], {**Cluster.SETTINGS, "join": third.address})
            cluster.hosts.append(empty)
            empty.start()
            wait_for(
                lambda: b"does not support; upgrade it there" in empty.raftctl("status").stdout,
                "status explains why the join is refused",
            )
            assert empty.stop() == DONE
            empty.program = newer
            empty.start()
            wait_for(lambda: empty.request("status").get("formatLevel") == 2, "level 2 on a new member")
        cluster.leader()
        assert len(writer.acknowledged) > 20
        assert [
            number
            for number in writer.acknowledged
            if first.request("get", key=f"k{number}").get("value") != str(number)
        ] == []
