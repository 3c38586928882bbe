"""Short forms in the configuration file: command lines, host names, prefixes and durations."""

from __future__ import annotations

import json
import os

import pytest

from raftctl.config import locate
from raftctl.config.loader import load
from raftctl.config.own_address import assume
from raftctl.config.permissions import require_trusted_script
from raftctl.config.vips import VirtualAddress
from raftctl.util.addresses import Address
from raftctl.util.errors import UsageError


def read(directory, fields):
    (directory / "config.json").write_text(json.dumps({"clusterNodes": ["h1"], "insecure": True, **fields}))
    return load(
        str(directory / "config.json"),
        environ={"PATH": f"bin:{directory}/bin"},
        as_root=True,
        bind_problem=assume("h1"),
    )


def add_program(path, mode=0o755):
    path.parent.mkdir(exist_ok=True)
    path.write_text("#!/bin/sh\n")
    path.chmod(mode)


@pytest.mark.parametrize(
    "written, expected",
    [
        ("killall -0 haproxy", ["bin/killall", "-0", "haproxy"]),
        (["killall", "a b"], ["bin/killall", "a b"]),
        ({"run": "killall 'a | b' \"$c\" d\\;"}, ["bin/killall", "a | b", "$c", "d;"]),
        ("both x", ["both", "x"]),
        ("./killall x", ["killall", "x"]),
        ("missing x", ["missing", "x"]),
        ("bob's hooks/up & down", ["bob's hooks/up & down"]),
        ('"bob\'s hooks/up & down" x', ["bob's hooks/up & down", "x"]),
        (["not split"], ["not split"]),
    ],
)
def test_a_command_is_split_and_found_next_to_the_file_or_in_path(tmp_path, monkeypatch, written, expected):
    monkeypatch.chdir(tmp_path)
    for name in ("bin/killall", "bin/both", "both", "bob's hooks/up & down"):
        add_program(tmp_path / name)
    fields = {"events": {"leader": written}, "check": written, "monitor": written, "fence": written}
    found = [script.argv for _, script in read(tmp_path, fields).nodes[0].scripts]
    assert found == [(str(tmp_path / expected[0]), *expected[1:])] * 4


@pytest.mark.parametrize("written", ["pidof x || exit 1", "curl x >out", "kill $PID", "echo 'x", "'' x"])
def test_a_command_that_is_malformed_or_needs_a_shell_is_refused(tmp_path, written):
    with pytest.raises(UsageError):
        read(tmp_path, {"check": written})


def test_root_does_not_trust_a_writable_program_in_path(tmp_path):
    add_program(tmp_path / "bin/probe", 0o777)
    (tmp_path / "bin").chmod(0o755)  # with umask 002, the directory would be refused first
    program, *arguments = read(tmp_path, {"check": "probe -q"}).nodes[0].checks[0].argv
    with pytest.raises(ValueError) as caught:
        require_trusted_script(program, arguments, os.geteuid())
    assert str(tmp_path / "bin/probe") in str(caught.value)


@pytest.mark.parametrize(
    "written, expected",
    [
        ("h3", ("h3", 8089)),
        ("H3:9000", ("h3", 9000)),
        ("10.0.0.3", ("10.0.0.3", 8089)),
        ("fd00::3", ("fd00::3", 8089)),
        ("[fd00::3]:9000", ("fd00::3", 9000)),
    ],
)
def test_scheme_and_port_are_optional(tmp_path, written, expected):
    for fields in ({"clusterNodes": ["h1", written]}, {"witness": written}):
        assert set(read(tmp_path, fields).nodes[0].cluster_nodes) == {Address("h1", 8089), Address(*expected)}
    # A client finds the data directory without loading the file, which would refuse the unknown key.
    (tmp_path / "config.json").write_text(json.dumps({"clusterNodes": [written], "unknown": 1}))
    found = locate.locate(str(tmp_path / "config.json"), {"HOME": str(tmp_path)})
    assert os.path.basename(found.data_dirs[0]) == str(expected[1])


def test_a_vip_may_have_a_prefix_length(tmp_path):
    (node,) = read(tmp_path, {"vip": ["10.0.0.50/24", {"address": "fd00::50/64", "dev": "eth1"}]}).nodes
    assert node.virtual_addresses == (VirtualAddress("10.0.0.50", 24), VirtualAddress("fd00::50", 64, "eth1"))


@pytest.mark.parametrize(
    "vip",
    [
        "10.0.0.50/",
        "10.0.0.50/0",
        "10.0.0.50/33",
        "10.0.0.50/255.255.255.0",
        "/24",
        {"address": "10.0.0.50/24", "prefix": 24},
    ],
)
def test_a_bad_prefix_length_is_refused(tmp_path, vip):
    with pytest.raises(UsageError):
        read(tmp_path, {"vip": vip})


@pytest.mark.parametrize(
    "fields",
    [
        {"takeover delay": 60},
        {"preempt delay": "60"},
        {"check": {"run": "x", "interval": 60}},
        {"events": {"leader": {"run": "x", "timeout": 60}}},
        {"fence": {"run": "x", "timeout": 60}},
    ],
)
def test_a_duration_without_a_unit_is_refused_with_a_hint(tmp_path, fields):
    with pytest.raises(UsageError, match='"60 s"'):
        read(tmp_path, fields)
