"""Files that load with another meaning than the intended one."""

import json
import os
import re

import pytest
from support.samples.config_files import write_config

from raftctl.cli.main import main
from raftctl.config.interpreter import script_argv
from raftctl.config.loader import load
from raftctl.config.reloading import compare, update
from raftctl.preflight import hazards
from raftctl.preflight.site import find_service
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import USAGE
from raftctl.util.quantities import MILLISECOND

BASE = {"address": "localhost:8089", "dataDir": "data", "insecure": True}
SCRIPT = "#!/bin/sh\nexit 0\n"


@pytest.fixture
def configure(tmp_path, permanent_files):
    def write(name, data, mode=0o755):
        (tmp_path / name).write_bytes(data)
        (tmp_path / name).chmod(mode)

    for name in "a.sh", "b.sh":
        write(name, SCRIPT.encode())
    write("c.py", b"pass\n")
    write("settings.sh", SCRIPT.encode(), 0o644)
    write("program.wasm", b"\0asm\1\0\0\0")
    for name in "wide.sh", "wide.py", "wide.pl", "wide.txt", "wide":
        write(name, SCRIPT.encode("utf-16"))
    for name, newline in ("crlf.sh", "\r\n"), ("cr.sh", "\r"), ("crlf.py", "\r\n"):
        write(name, SCRIPT.replace("\n", newline).encode())
    write("request.sh", b"#!/bin/sh\nnc localhost 80 << END\nGET /\r\nEND\n")
    write("unmarked.sh", SCRIPT.encode("utf-16-be"))
    write("plain-wide.sh", SCRIPT.encode("utf-16"), 0o644)

    def configure(keys, base=BASE):
        keys = json.loads(json.dumps(keys).replace("DIR", str(tmp_path)))
        return load(write_config(tmp_path, {**base, **keys}), environ={})

    return configure


def find(loaded):
    return [each for node in loaded.nodes for each in hazards.find_hazards(find_service(loaded), node)]


MISREAD = [
    ({"heartbeat": 1}, '"heartbeat": 1 has no unit'),
    ({"heartbeat": "9.5"}, '"9.5 s" or "9.5 ms"'),
    ({"electionMin": 30}, '"election min": 30 has no unit'),
    ({"election max": 99}, '"election max": 99 has no unit'),
    ({"dataDir": "data "}, '"dataDir" begins or ends with a blank'),
    ({"dataDir": " /var/lib/raftctl"}, '/ /var/lib/raftctl"'),
    ({"logFile": "log\u00a0"}, '"logFile" begins or ends with a blank'),
    ({"check": ["a.sh", "b.sh"]}, '"check" runs only'),
    ({"monitor": ["DIR/a.sh", "DIR/b.sh", "c.py"]}, '"monitor" runs only'),
    ({"events": {"leader": "wide.sh"}}, "UTF-16"),
    ({"events": {"follower": "unmarked.sh"}}, "UTF-16"),
    ({"check": "wide.py"}, "UTF-16"),
    ({"check": "wide.pl"}, "UTF-16"),
    ({"alert": "/bin/sh DIR/plain-wide.sh"}, "UTF-16"),
    ({"fence": "/usr/bin/env A=b sh DIR/wide"}, "UTF-16"),
    ({"check": "sh DIR/crlf.sh"}, "line endings"),
    ({"check": "timeout 5 bash -e DIR/cr.sh"}, "line endings"),
    ({"monitor": "timeout 5 DIR/wide.sh"}, "UTF-16"),
    (
        {"address": "127.0.0.011"},
        '"address": a leading zero makes a number octal, so 127.0.0.011 is 127.0.0.9',
    ),
]
OCTAL = [
    ({"clusterNodes": ["10.0.0.1", "10.0.0.011"]}, "10.0.0.011 is 10.0.0.9"),
    ({"witness": "010.0.0.3", "clusterNodes": ["10.0.0.1"]}, "010.0.0.3 is 8.0.0.3"),
    ({"join": "10.0.0.08"}, "10.0.0.08 is invalid"),
    ({"listen": "10.0.020.1"}, "is 10.0.16.1"),
    ({"command_host": "10.0.0.010", "command_port": 9}, "is 10.0.0.8"),
    ({"http": "10.0.0.010:80"}, "is 10.0.0.8"),
    ({"httpHosts": ["10.0.0.010"]}, "is 10.0.0.8"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "cause"), MISREAD)
def test_file_loads_but_check_config_and_an_edit_are_refused(configure, capfd, keys, cause):
    clean = configure({})
    loaded = configure(keys)
    (found,) = find(loaded)
    assert cause in found.text
    assert main(["check-config", loaded.path]) == USAGE
    assert cause in capfd.readouterr().err.splitlines()[-1]
    assert not hazards.is_harmless([*keys])
    assert hazards.find_baseline(find_service(clean), *clean.nodes, *loaded.nodes) == hazards.Baseline()


@pytest.mark.parametrize(("keys", "cause"), OCTAL)
def test_octal_address_is_found_in_every_key(configure, keys, cause):
    (found,) = find(configure({"address": "10.0.0.1", **keys}))
    assert found.text.startswith(f'"{next(iter(keys))}": ') and cause in found.text


@pytest.mark.parametrize(
    "keys",
    [
        {"heartbeat": 10, "election min": 100, "election max": "100"},
        {"heartbeat": "1 ms", "election min": "30ms"},
        {"dataDir": "my data", "logFile": "my log"},
        {"address": "127.000.001.007", "http": "127.0.100.108:80", "httpHosts": ["011.example.com"]},
        {"check": ["a.sh"]},
        {"check": "a.sh b.sh"},
        {"check": ["a.sh", "b.sh", "-v"]},
        {"check": ["a.sh", "settings.sh"]},
        {"check": ["a.sh", "DIR"]},
        {"check": ["/bin/sh", "DIR/a.sh"]},
        {"check": ["a.sh", "b.sh"], "priority": 0},
        {"check": "a.sh DIR/wide.txt"},
        {"check": "perl DIR/wide.pl"},
        {"check": "ssh h2 DIR/wide.sh"},
        {"check": "program.wasm"},
        {"check": "sh DIR/request.sh"},
        {"check": "env python3 DIR/crlf.py"},
    ],
)
def test_nothing_is_refused_without_evidence(configure, keys):
    assert find(configure(keys)) == []


@pytest.mark.parametrize(
    ("key", "written"), [("heartbeat", 1), ("election min", 30), ("dataDir", "x "), ("dataDir", " x")]
)
def test_hint_that_keeps_the_value_takes_only_a_reload(configure, key, written):
    loaded = configure({key: written})
    kept = re.findall(r'"([^"]*(?: ms|/))"', find(loaded)[0].text)[-1]
    before, after = *loaded.nodes, *configure({key: kept}).nodes
    assert compare(before, after) == ([key], [])
    assert find(loaded._replace(nodes=(update(before, after),))) == []


def test_both_forms_in_the_hint_for_a_list_are_accepted(configure):
    loaded = configure({"check": ["a.sh", "b.sh"]})
    each, one = (json.loads(form) for form in re.findall(r"write ([^;]*)", find(loaded)[0].text))
    assert [check.argv[0][-4:] for check in configure({"check": each}).nodes[0].checks] == ["a.sh", "b.sh"]
    assert configure({"check": one}).nodes[0].checks == loaded.nodes[0].checks
    for form in each, one:
        before, after = *loaded.nodes, *configure({"check": form}).nodes
        assert compare(before, after) == (["check"], [])
        assert find(loaded._replace(nodes=(update(before, after),))) == []
        assert hazards.find_added(find_service(loaded), after, before)


def test_edit_that_drops_a_script_does_not_touch_it(configure, monkeypatch, tmp_path):
    """Its file system may hang, and the edit be the repair."""
    before = configure({"check": ["a.sh", "b.sh"], "alert": "c.py", "monitor": "plain-wide.sh"})
    after = configure({"monitor": {"run": "plain-wide.sh", "timeout": "5 s"}})
    touched = []
    for name in "open", "lstat", "access":
        call = getattr(os, name)
        monkeypatch.setattr(
            os, name, lambda path, *args, call=call, **more: touched.append(path) or call(path, *args, **more)
        )
    accepted = hazards.find_baseline(find_service(before), *before.nodes, *after.nodes).keys
    assert accepted == (f"encoding:monitor {tmp_path}/plain-wide.sh",)
    assert not {"a.sh", "b.sh", "c.py"} & set(map(os.path.basename, touched))


def test_reload_does_not_make_a_pending_value_look_accepted(configure):
    before, after = *configure({}).nodes, *configure({"heartbeat": 1}).nodes
    assert after.heartbeat_ns == MILLISECOND and update(before, after) == before


def test_node_of_a_cluster_file_inherits_or_overrides_the_notation(configure):
    nodes = [{"address": "localhost:1"}, {"address": "localhost:2", "heartbeat": "1 s", "dataDir": "own"}]
    loaded = configure({"heartbeat": 1, "dataDir": "all ", "nodes": nodes}, base={})
    assert [node.ambiguous_keys for node in loaded.nodes] == [("heartbeat", "dataDir"), ()]


def test_hint_for_a_script_that_is_not_executable_does_not_lead_to_the_next_fault(configure, tmp_path):
    with pytest.raises(ValueError, match="UTF-16"):
        script_argv(str(tmp_path / "plain-wide.sh"), [])


def test_blank_is_named_if_it_hides_the_secret(configure):
    with pytest.raises(UsageError, match="blank"):
        configure({"secretFile": "secret "})


def test_leading_zero_is_named_if_it_hides_this_host(configure, monkeypatch):
    monkeypatch.setattr("raftctl.config.own_address._is_local", lambda *_: False)
    with pytest.raises(UsageError, match=r"octal, and 10\.0\.0\.9 is not"):
        configure({"clusterNodes": ["10.0.0.011"]}, base={})
