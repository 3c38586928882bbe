"""A host has one name in all output for people: the one in the NAME column of `status`."""

from support.live.cluster import DOCTOR, SHORT_ELECTIONS, Cluster, wait_for

from raftctl.util.addresses import parse

NAMES = ("north", "south", "west")


def test_commands_and_the_log_call_each_host_by_its_name(tmp_path):
    with Cluster(tmp_path, 3, **SHORT_ELECTIONS) as cluster:
        for host, name in zip(cluster.hosts, NAMES):
            host.settings = {**host.settings, "name": name}
            host.write_config()
        cluster.start().leader()
        north, _, west = cluster.hosts
        for host in cluster.hosts:
            wait_for(
                lambda host=host: (
                    {row["name"] for row in host.request("status")["members"] if row.get("report")}
                    == {*NAMES}
                ),
                "every host knows the others",
            )
        # Until it is a member, a host is known only by its address.
        known_lines = len(north.log_text().splitlines())
        known_entries = len(north.raftctl("history").stdout.splitlines())
        lines = []

        def run(*args):
            done = north.raftctl(*args)
            lines.extend((done.stdout + done.stderr).decode().splitlines())
            return done.returncode

        run("transfer", "north")
        assert run("transfer", "south") == 0
        assert run("drain", "west") == 0
        assert run("transfer", "west") != 0
        assert run("fence", "confirm", "--yes", "west") != 0
        assert run("pause") == run("resume") == 0
        west.kill()
        wait_for(lambda: "peer_down" in north.problem_codes(), "west is reported as down")
        assert run("undrain", "west") != 0
        assert run("wait", "--timeout", "0.2", "member=west") != 0
        run(*DOCTOR)
        lines += [
            line for line in north.raftctl("status").stdout.decode().splitlines() if " voter " not in line
        ]
        lines += north.raftctl("history").stdout.decode().splitlines()[known_entries:]
        assert run("remove", "west") == 0
        north.stop()
        lines += north.log_text().splitlines()[known_lines:]
        addresses = [parse(host.address).short for host in cluster.hosts]
        # Neither is west a member after its removal.
        lines = [line for line in lines if not (addresses[2] in line and "connection to" in line)]
        assert [line for line in lines if any(address in line for address in addresses)] == []
