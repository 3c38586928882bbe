"""Loading valid files: typical configurations, defaults, and node selection."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from support.keys import KEY_A, write_secret
from support.paths import TOP

from raftctl.config import locate
from raftctl.config.loader import load, pick
from raftctl.config.own_address import HostNotListed, assume, find_bind_problem, own_address
from raftctl.config.schema import NodeConfig
from raftctl.failover.model import Script
from raftctl.util.addresses import Address
from raftctl.util.errors import UsageError
from raftctl.util.quantities import MILLISECOND, SECOND

SINGLE = """\
{ "address": "tcp://localhost:8089", "command_port": 10000, "serviceName": "raft-daemon-1",
  "logFile": "/var/log/raft-daemon-1.log", "election min": "200 millisecond", "election max": "1 second" }
"""
CLUSTER = """\
{ "serviceName": "raft-cluster-local", "description": "My Local 3-Node Raft Cluster",
  "nodes": [
    { "address": "tcp://localhost:8089", "command_port": 10000, "logFile": "/var/log/raft-daemon-1.log",
      "clusterNodes": ["tcp://localhost:8089", "tcp://localhost:8090"] },
    { "address": "tcp://localhost:8090", "command_port": 10001, "logFile": "/var/log/raft-daemon-2.log",
      "clusterNodes": ["tcp://localhost:8089", "tcp://localhost:8090"] } ] }
"""
SHORTEST = '{"clusterNodes": ["tcp://h1:8089", "tcp://h2:8089", "tcp://h3:8089"]}'
HOSTS = tuple(Address(f"h{number}", 8089) for number in (1, 2, 3))
BOTH = (Address("localhost", 8089), Address("localhost", 8090))


def write(tmp_path, content, name="n1.json"):
    path = tmp_path / name
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return str(path)


def read(tmp_path, content, **options):
    return load(write(tmp_path, content), **{"environ": {"HOME": "/home/me"}, "as_root": True, **options})


def node_of(tmp_path, **fields):
    fields = {name.replace("__", " "): value for name, value in fields.items()}
    return read(tmp_path, {"address": "tcp://localhost:8089", **fields}).nodes[0]


def add_secret(tmp_path):
    write_secret(tmp_path / "secret")
    return str(tmp_path / "secret")


# -- typical configurations ---------------------------------------------------------------------------------


def test_the_single_node_example_loads_unchanged(tmp_path):
    loaded = read(tmp_path, SINGLE)
    path = str(tmp_path / "n1.json")
    node = NodeConfig(
        path=path,
        address=BOTH[0],
        listen_host="localhost",
        command_host="127.0.0.1",
        command_port=10000,
        name="localhost",
        cluster_nodes=(),
        heartbeat_ns=50 * MILLISECOND,
        election_min_ns=200 * MILLISECOND,
        election_max_ns=SECOND,
        join=None,
        data_dir="/var/lib/raftctl/8089",
        data_dir_is_default=True,
        log_file="/var/log/raft-daemon-1.log",
        log_level="info",
        events=(),
        secret_file=None,
        secrets=(),
        insecure=False,
        service_name="raft-daemon-1",
        description="raftctl node tcp://localhost:8089",
        user=None,
    )
    assert loaded.nodes == (node,)
    assert loaded[:2] == (path, False)
    assert loaded[3:] == (
        "/var/log/raft-daemon-1.log",
        "info",
        "raft-daemon-1",
        node.description,
        None,
        False,
    )


def test_the_cluster_example_loads_unchanged(tmp_path):
    loaded = read(tmp_path, CLUSTER)
    assert (loaded.is_cluster, loaded.log_file, loaded.service_name) == (True, None, "raft-cluster-local")
    assert loaded.description == "My Local 3-Node Raft Cluster"
    shown = [
        (n.name, n.address, n.command_port, n.cluster_nodes, n.data_dir, n.log_file) for n in loaded.nodes
    ]
    assert shown == [
        ("localhost:8089", BOTH[0], 10000, BOTH, "/var/lib/raftctl/8089", "/var/log/raft-daemon-1.log"),
        ("localhost:8090", BOTH[1], 10001, BOTH, "/var/lib/raftctl/8090", "/var/log/raft-daemon-2.log"),
    ]
    assert {node.service_name for node in loaded.nodes} == {"raft-cluster-local"}


def test_a_pointer_file_means_the_same_node_as_the_cluster_file(tmp_path):
    whole = read(tmp_path, CLUSTER).nodes
    for position, written in enumerate(json.loads(CLUSTER)["nodes"]):
        node = read(tmp_path, written).nodes[0]
        unlike = {"description", "service_name"}
        ours, theirs = (
            {k: v for k, v in n._asdict().items() if k not in unlike} for n in (node, whole[position])
        )
        assert ours == theirs


@pytest.mark.parametrize("own", HOSTS)
def test_minimal_file_works_on_every_host(tmp_path, own):
    secret = add_secret(tmp_path)
    loaded = read(tmp_path, SHORTEST, bind_problem=lambda host: None if host == own.host else "not here")
    node = loaded.nodes[0]
    assert (node.address, node.listen_host, node.name, node.cluster_nodes) == (own, own.host, own.host, HOSTS)
    assert (node.command_port, node.secret_file, node.secrets) == (None, secret, (KEY_A,))
    assert (node.heartbeat_ns, node.election_min_ns, node.election_max_ns) == (
        2 * 10**8,
        27 * 10**8,
        29 * 10**8,
    )


# -- keys and values ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "key", ["election min", "electionMin", "election_min", "ELECTION-MIN", "ElectionMin"]
)
def test_keys_ignore_case_spaces_and_separators(tmp_path, key):
    content = {"address": "tcp://localhost:1", key: "300 ms"}
    assert read(tmp_path, content).nodes[0].election_min_ns == 300 * MILLISECOND


@pytest.mark.parametrize(
    "fields, expected",
    [
        ({}, (200, 2700, 2900)),
        ({"election__min": "2.6 s"}, (100, 2600, 3120)),
        ({"election__min": 300}, (75, 300, 1000)),
        ({"election__min": "2 s"}, (100, 2000, 2400)),
        ({"election__min": "2.7 s"}, (100, 2700, 3240)),
        ({"election__min": "10 s"}, (100, 10_000, 12_000)),
        ({"election__max": 360}, (75, 300, 360)),
        ({"election__max": 20}, (5, 20, 20)),
        ({"election__max": 2400}, (100, 2000, 2400)),
        ({"election__max": "5 s"}, (200, 2700, 5000)),
        ({"election__min": 100, "election__max": 100}, (25, 100, 100)),
        ({"heartbeat": 249}, (249, 2700, 2900)),
    ],
)
def test_unset_timeouts_are_derived_from_set_ones(tmp_path, fields, expected):
    node = node_of(tmp_path, **fields)
    found = (node.heartbeat_ns, node.election_min_ns, node.election_max_ns)
    assert found == tuple(ms * MILLISECOND for ms in expected)


def test_paths_are_relative_to_the_file_and_not_expanded(tmp_path, monkeypatch):
    add_secret(tmp_path)
    monkeypatch.chdir("/")
    node = node_of(
        tmp_path, dataDir="data", logFile="../x.log", secretFile="./secret", events={"leader": "$HOME/a.sh"}
    )
    assert node.data_dir == str(tmp_path / "data")
    assert node.log_file == str(tmp_path.parent / "x.log")
    assert node.secret_file == str(tmp_path / "secret")
    assert node.events[0][1].argv == (str(tmp_path / "$HOME/a.sh"),)


def test_relative_config_path_yields_absolute_paths(tmp_path, monkeypatch):
    write(tmp_path, {"address": "tcp://localhost:8089", "dataDir": "data"})
    monkeypatch.chdir(tmp_path)
    loaded = load("n1.json", environ={})
    assert (loaded.path, loaded.nodes[0].data_dir) == (str(tmp_path / "n1.json"), str(tmp_path / "data"))


def test_events_are_canonicalized_and_ordered(tmp_path):
    node = node_of(
        tmp_path,
        events={
            "end": ["/d.sh", "--now", ""],
            "Follower": {"run": ["/b.py", "x"], "timeout": "5 s", "RETRY": 2},
            "initialize": {"run": "/c.sh"},
            "leader": "/a.sh",
        },
    )
    assert node.events == (
        ("leader", Script(("/a.sh",), 30 * SECOND, 0)),
        ("follower", Script(("/b.py", "x"), 5 * SECOND, 2)),
        ("start", Script(("/c.sh",), 30 * SECOND, 0)),
        ("stop", Script(("/d.sh", "--now", ""), 30 * SECOND, 0)),
    )


@pytest.mark.parametrize(
    "written, event",
    [
        ("state change", "state"),
        ("stateChange", "state"),
        ("heartbeat timeout", "candidate"),
        ("listen", "start"),
        ("initialize", "start"),
        ("end", "stop"),
        ("leader change", "leader change"),
        ("leaderChange", "leader change"),
        ("Leader_Change", "leader change"),
        ("quorum-lost", "quorum lost"),
        ("QuorumRegained", "quorum regained"),
        ("join", "join"),
        ("leave", "leave"),
        ("candidate", "candidate"),
    ],
)
def test_event_names_accept_any_spelling_and_legacy_aliases(tmp_path, written, event):
    assert [name for name, _ in node_of(tmp_path, events={written: "/a.sh"}).events] == [event]


@pytest.mark.parametrize(
    "written, host", [("[::]", "::"), ("::", "::"), ("0.0.0.0", "0.0.0.0"), ("H1.example", "h1.example")]
)
def test_listen_accepts_a_bare_host(tmp_path, written, host):
    assert node_of(tmp_path, listen=written, insecure=True).listen_host == host


def test_ipv6_addresses_are_canonicalized(tmp_path):
    """Addresses are compared as text, so a node could otherwise wait for itself."""
    content = {"address": "tcp://[FD99:0:0::1]:1", "clusterNodes": ["tcp://[fd99::1]:1"], "insecure": True}
    assert list(map(str, read(tmp_path, content).nodes[0].cluster_nodes)) == ["tcp://[fd99::1]:1"]
    with pytest.raises(UsageError, match="is listed twice"):
        read(tmp_path, {"clusterNodes": ["tcp://[fd99::1]:1", "tcp://[fd99:0::1]:1"]})


@pytest.mark.parametrize(
    "address",
    ["tcp://[fe80::1%25eth0]:1", "tcp://[2001:db8::1]:1", "tcp://node_1.lan.:1", "tcp://xn--kln-sna:1"],
)
def test_all_address_forms_are_accepted(tmp_path, address):
    if "%" in address:
        address = address.replace("25eth0", "1")
    assert str(read(tmp_path, {"address": address, "insecure": True}).nodes[0].address) == address


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "127.1.2.3", "[::1]"])
def test_p8_loopback_needs_no_secret(tmp_path, host):
    assert read(tmp_path, {"address": f"tcp://{host}:1", "command_port": 2}).nodes[0].secrets == ()


def test_p8_insecure_allows_running_without_a_secret(tmp_path):
    assert read(tmp_path, {"address": "tcp://h1:1", "insecure": True}).nodes[0].insecure is True


def test_p8_a_listener_on_loopback_behind_another_address_needs_no_secret(tmp_path):
    assert (
        read(tmp_path, {"address": "tcp://h1:1", "listen": "127.0.0.1"}).nodes[0].listen_host == "127.0.0.1"
    )


def test_p8_client_continues_without_an_unreadable_secret(tmp_path, monkeypatch):
    add_secret(tmp_path)
    path = write(tmp_path, {"address": "tcp://h1:8089"})
    real = os.open

    def refuse_secret(name, *args, **options):
        if str(name).endswith("secret"):
            raise PermissionError(13, "Permission denied")
        return real(name, *args, **options)

    monkeypatch.setattr("raftctl.config.json_file.os.open", refuse_secret)
    node = load(path, environ={}, for_client=True).nodes[0]
    assert (node.secrets, node.secret_file) == ((), str(tmp_path / "secret"))
    with pytest.raises(Exception, match='"secretFile": .*/secret: permission denied; use sudo'):
        load(path, environ={})


def test_cluster_nodes_are_sorted_and_include_this_node(tmp_path):
    content = {
        "address": "tcp://h2:8089",
        "clusterNodes": ["tcp://h3:8089", "tcp://h1:8089"],
        "insecure": True,
    }
    assert read(tmp_path, content).nodes[0].cluster_nodes == HOSTS


def test_shared_file_sets_witness_and_priorities(tmp_path):
    add_secret(tmp_path)
    path = write(
        tmp_path,
        {
            "clusterNodes": ["tcp://h1:8089", "tcp://h2:8089"],
            "witness": "tcp://h3:8089",
            "priorities": {"H2": 150},
        },
    )
    found = [
        load(path, environ={}, as_root=True, bind_problem=assume(host)).nodes[0]
        for host in ("h1", "h2", "h3")
    ]
    assert [(node.address.host, node.priority) for node in found] == [("h1", 100), ("h2", 150), ("h3", 0)]
    assert {node.cluster_nodes for node in found} == {HOSTS}


def test_witness_has_no_resource_scripts(tmp_path):
    add_secret(tmp_path)
    path = write(
        tmp_path,
        {
            "clusterNodes": ["tcp://h1:8089", "tcp://h2:8089"],
            "witness": "tcp://h3:8089",
            "events": {"leader": "web.sh", "follower": "web.sh", "join": "web.sh"},
            "check": "web.sh",
            "fence": "off.sh",
        },
    )
    found = [
        load(path, environ={}, as_root=True, bind_problem=assume(host)).nodes[0] for host in ("h1", "h3")
    ]
    assert [sorted(dict(node.scripts)) for node in found] == [
        ["check", "fence", "follower", "join", "leader"],
        ["join"],
    ]


@pytest.mark.parametrize(
    "fields, message",
    [
        ({"witness": "tcp://localhost:2"}, '"witness" requires "clusterNodes"'),
        ({"clusterNodes": ["tcp://localhost:1"], "priorities": {"h9": 1}}, '"h9" is not in "clusterNodes"'),
        (
            {"clusterNodes": ["tcp://localhost:1", "tcp://localhost:2"], "priorities": {"localhost": 1}},
            '"localhost" must match exactly one host in "clusterNodes"; hosts without a priority: '
            "localhost:1, localhost:2",
        ),
        (
            {
                "clusterNodes": ["tcp://localhost:1"],
                "witness": "tcp://localhost:2",
                "priorities": {"localhost:2": 1},
            },
            '"localhost:2" must match exactly one host in "clusterNodes"; '
            "hosts without a priority: localhost:1",
        ),
        (
            {"clusterNodes": ["tcp://localhost:1"], "priorities": {"localhost": 1, "tcp://localhost:1": 150}},
            '"priorities": "tcp://localhost:1" must match exactly one host in "clusterNodes"; '
            "hosts without a priority: none",
        ),
        ({"priorities": {"h1": 256}}, '"priorities": "h1": 256 is out of range; use 0 to 255'),
    ],
)
def test_witness_or_priority_without_a_matching_host_is_rejected(tmp_path, fields, message):
    with pytest.raises(UsageError) as caught:
        node_of(tmp_path, **{"address": "tcp://localhost:1", **fields})
    assert message in str(caught.value)


@pytest.mark.parametrize("key", ["check", "monitor", "fence"])
def test_shell_syntax_error_names_the_key(tmp_path, key):
    with pytest.raises(UsageError, match=f'"{key}": .* needs a shell'):
        node_of(tmp_path, **{"address": "tcp://localhost:1", key: "ps ax | grep nginx"})


def test_priority_and_preempt_are_inherited_or_overridden(tmp_path):
    assert node_of(tmp_path, address="tcp://localhost:1").priority == 100
    loaded = read(
        tmp_path,
        {
            "priority": 50,
            "preempt": True,
            "clusterNodes": ["tcp://localhost:8089"],
            "nodes": [
                {"address": "tcp://localhost:8089", "priority": 0, "preempt": False},
                {"address": "tcp://localhost:8090"},
            ],
        },
    )
    assert [(node.priority, node.preempt) for node in loaded.nodes] == [(0, False), (50, True)]


# -- cluster files ------------------------------------------------------------------------------------------


def test_top_level_keys_are_defaults_for_the_nodes(tmp_path):
    loaded = read(
        tmp_path,
        {
            "heartbeat": 50,
            "dataDir": "data",
            "logFile": "supervisor.log",
            "logLevel": "debug",
            "user": "raft",
            "events": {"leader": "/a.sh"},
            "clusterNodes": ["tcp://localhost:8089"],
            "serviceName": "s",
            "nodes": [
                {"address": "tcp://localhost:8089"},
                {
                    "address": "tcp://localhost:8090",
                    "heartbeat": 60,
                    "dataDir": "own",
                    "logLevel": "error",
                    "logFile": "own.log",
                    "events": {},
                    "name": "b",
                },
            ],
        },
    )
    shown = [
        (
            n.heartbeat_ns // MILLISECOND,
            n.data_dir,
            n.log_file,
            n.log_level,
            len(n.events),
            n.cluster_nodes,
            n.user,
            n.name,
        )
        for n in loaded.nodes
    ]
    assert shown == [
        (50, str(tmp_path / "data" / "8089"), None, "debug", 1, BOTH[:1], "raft", "localhost:8089"),
        (60, str(tmp_path / "own"), str(tmp_path / "own.log"), "error", 0, BOTH, "raft", "b"),
    ]
    assert (loaded.log_file, loaded.log_level) == (str(tmp_path / "supervisor.log"), "debug")


def test_nodes_without_collisions_are_accepted(tmp_path):
    loaded = read(
        tmp_path, {"nodes": [{"address": "tcp://localhost:8089"}, {"address": "tcp://127.0.0.1:8090"}]}
    )
    assert [node.name for node in loaded.nodes] == ["localhost", "127.0.0.1"]
    assert loaded.description == "raftctl cluster of 2 nodes"


@pytest.mark.parametrize(
    "choice", ["8090", "tcp://localhost:8090", "tcp://LOCALHOST:8090/", "localhost:8090"]
)
def test_a_node_is_picked_by_name_address_or_port(tmp_path, choice):
    assert pick(read(tmp_path, CLUSTER), choice).address == BOTH[1]


def test_node_is_picked_by_custom_name_or_as_the_only_one(tmp_path):
    loaded = read(tmp_path, {"address": "tcp://localhost:1", "name": "db"})
    assert pick(loaded, None) == pick(loaded, "db") == loaded.nodes[0]


def test_ambiguous_node_choice_is_rejected(tmp_path):
    loaded = read(
        tmp_path,
        {
            "dataDir": "d",
            "nodes": [
                {"address": "tcp://127.0.0.2:8089", "dataDir": "a"},
                {"address": "tcp://127.0.0.3:8089", "dataDir": "b"},
            ],
        },
    )
    with pytest.raises(Exception, match='--node "8089" matches several nodes'):
        pick(loaded, "8089")


# -- paths --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "environ, as_root, expected",
    [
        ({"XDG_STATE_HOME": "/s", "HOME": "/h"}, True, "/var/lib/raftctl/8089"),
        ({"XDG_STATE_HOME": "/s", "HOME": "/h"}, False, "/s/raftctl/8089"),
        ({"XDG_STATE_HOME": "relative", "HOME": "/h"}, False, "/h/.local/state/raftctl/8089"),
        ({"HOME": "/h"}, False, "/h/.local/state/raftctl/8089"),
    ],
)
def test_the_default_data_directory_depends_on_the_user(tmp_path, environ, as_root, expected):
    node = read(tmp_path, {"address": "tcp://localhost:8089"}, environ=environ, as_root=as_root).nodes[0]
    assert (node.data_dir, node.data_dir_is_default) == (expected, True)


def test_config_path_comes_from_the_environment(tmp_path):
    path = write(tmp_path, {"address": "tcp://localhost:8089"})
    assert load(None, environ={"RAFTCTL_CONFIG": path}).path == path


def test_the_system_file_is_the_last_resort():
    with pytest.raises(Exception, match="^/etc/raftctl/config.json: no such file; .* --config FILE$"):
        if os.path.lexists(locate.DEFAULT_CONFIG):
            pytest.skip(f"{locate.DEFAULT_CONFIG} exists on this machine")
        load(None, environ={"RAFTCTL_CONFIG": ""})


# -- which entry is this host -------------------------------------------------------------------------------


def test_this_host_can_bind_its_loopback_and_not_a_documentation_address():
    assert find_bind_problem("127.0.0.1") is None
    assert find_bind_problem("192.0.2.1") == "not on this host"
    assert find_bind_problem("a" * 64) == "unknown name"


def test_nonlocal_bind_does_not_match_every_entry(monkeypatch):
    # With ip_nonlocal_bind, common on keepalived hosts, every bind succeeds, so the route decides.
    monkeypatch.setattr("raftctl.config.own_address.socket.socket.bind", lambda self, place: None)
    monkeypatch.setattr("raftctl.config.own_address._allows_nonlocal_bind", lambda: True)
    assert find_bind_problem("127.0.0.1") is None
    assert find_bind_problem("192.0.2.1") == "not on this host"


def test_no_matching_entry_raises_no_own_entry():
    with pytest.raises(HostNotListed):
        own_address(HOSTS, lambda host: "not here")


# -- imports ------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_reading_the_configuration_imports_no_slow_module():
    heavy = ("logging", "dataclasses", "subprocess", "difflib", "asyncio", "argparse")
    program = "import sys; sys.path.insert(0, sys.argv[1]); import raftctl.config.loader\nprint(*sys.modules)"
    root = str(TOP)
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", program, root], capture_output=True, text=True, check=True
    )
    assert [name for name in heavy if name in done.stdout.split()] == []


def test_store_limit_defaults_to_64_mib(tmp_path):
    assert node_of(tmp_path, address="tcp://localhost:1").store_limit == 64 << 20
    assert node_of(tmp_path, address="tcp://localhost:1", store_limit="3 MiB").store_limit == 3 << 20


def test_the_default_lease_outlasts_an_outage_of_2_s_with_time_to_reconnect(tmp_path):
    node = node_of(tmp_path)
    assert node.election_min_ns * 9 // 10 - node.heartbeat_ns >= 2200 * MILLISECOND
