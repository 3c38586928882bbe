"""Tests of the benchmarks' helpers, and smoke tests of the benchmarks. No test asserts on speed."""

import importlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

BENCH = Path(__file__).resolve().parents[2] / "bench"
COMMANDS = (
    "coldstart",
    "commands",
    "failover",
    "growth",
    "idle",
    "lock",
    "peers",
    "startup",
    "store",
    "write",
)
MODULES = (
    "bare.py",
    "common.py",
    "downloads.py",
    "failover_systems.py",
    "grpc_client.py",
    "load.py",
    "pysyncobj_node.py",
    "systems.py",
)


@pytest.fixture(scope="module", autouse=True)
def _bench_on_path():
    sys.path.insert(0, str(BENCH))
    try:
        yield
    finally:
        sys.path.remove(str(BENCH))


@pytest.fixture(scope="module")
def common():
    return importlib.import_module("common")


@pytest.fixture(scope="module")
def load():
    return importlib.import_module("load")


@pytest.fixture(scope="module")
def grpc_client():
    return importlib.import_module("grpc_client")


def test_every_file_is_a_known_command_or_module():
    found = sorted(path.name for path in BENCH.iterdir() if path.is_file())
    assert found == sorted(["README.md", *COMMANDS, *MODULES])


# Runs all commands in one process, to pay for their imports once.
PROBE = """
import contextlib, io, json, runpy, sys
for path in sys.argv[1:]:
    for option in ("--help", "--shrt"):
        sys.argv = [path, option]
        with contextlib.redirect_stdout(io.StringIO()) as output:
            try:
                runpy.run_path(path, run_name="__main__")
                status = None
            except SystemExit as end:
                status = end.code
        print(json.dumps([status, output.getvalue()]))
"""


@pytest.fixture(scope="module")
def replies():
    """Map each command to the [status, output] of `--help` and of an unknown option."""
    done = subprocess.run(
        [sys.executable, "-c", PROBE, *(str(BENCH / name) for name in COMMANDS)],
        text=True,
        capture_output=True,
        timeout=60,
        check=True,
    )
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    return dict(zip(COMMANDS, zip(lines[::2], lines[1::2])))


@pytest.mark.parametrize("name", COMMANDS)
def test_command_has_help_and_rejects_unknown_options(replies, name):
    (status, output), refused = replies[name]
    assert status == 0 and f"tests/bench/{name}" in output
    for option in ("--json", "--short", "--dir"):
        assert option in output
    assert refused == [2, ""]


@pytest.mark.parametrize(
    "percent, expected", [(0, 1), (1, 1), (50, 50), (50.1, 51), (99, 99), (99.1, 100), (100, 100)]
)
def test_percentile_is_the_nearest_rank(common, percent, expected):
    assert common.percentile(list(range(100, 0, -1)), percent) == expected


def test_percentile_of_one_value_is_that_value(common):
    assert [common.percentile([7], percent) for percent in (0, 50, 99, 100)] == [7, 7, 7, 7]


def test_median_of_an_even_count_lies_between_the_middle_two(common):
    assert common.median([9, 1, 5]) == 5
    assert common.median([4, 1, 3, 2]) == 2.5


@pytest.mark.parametrize("function", ["percentile", "median"])
def test_statistics_reject_empty_input(common, function):
    with pytest.raises(ValueError, match="no values"):
        getattr(common, function)([], *([50] if function == "percentile" else []))


def test_table_aligns_names_left_and_numbers_right(common):
    rows = [["a", 1, 0.126], ["long name", 64, 12.34], ["none", 1234.5, None]]
    assert common.table(("what", "n", "ms"), rows) == (
        "what          n    ms\n"
        "---------------------\n"
        "a             1  0.13\n"
        "long name    64  12.3\n"
        "none       1234     -"
    )


def test_the_file_system_is_that_of_the_longest_mount(common):
    assert common.filesystem("/proc/self") == "proc"


RUN = """
import json, os, subprocess, sys, time
sys.path.insert(0, sys.argv[1])
import common

def measure(options, directory):
    child = subprocess.Popen(["sleep", "600"], start_new_session=True)
    print(json.dumps([directory, child.pid, os.getpid()]), flush=True)
    if sys.argv[2] == "wait":
        for _ in range(6000):  # a signal just before one long sleep would not end it
            time.sleep(0.1)
    return {"figure": 1}

sys.exit(common.main("try", "a try", measure, str, ["--json"]))
"""


def _gone(pid):
    """Return True if the process has exited. An orphan stays a zombie until init reaps it."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] == b"Z"
    except FileNotFoundError:
        return True


def _start(how):
    return subprocess.Popen(
        [sys.executable, "-c", RUN, str(BENCH), how],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )


def test_run_prints_json_and_cleans_up():
    with _start("end") as run:
        directory, sleeper, _ = json.loads(run.stdout.readline())
        report = json.loads(run.stdout.read())
        assert run.wait(60) == 0
    assert (report["benchmark"], report["figure"]) == ("try", 1)
    assert not os.path.exists(directory)
    assert _gone(sleeper)


@pytest.mark.parametrize(
    "number, target, status",
    [
        (signal.SIGTERM, "run", 143),
        (signal.SIGINT, "run", 130),
        (signal.SIGKILL, "worker", 137),
        (signal.SIGKILL, "run", -9),
    ],
)
def test_interrupted_run_cleans_up(number, target, status):
    with _start("wait") as run:
        directory, sleeper, worker = json.loads(run.stdout.readline())
        os.kill(run.pid if target == "run" else worker, number)
        assert run.stdout.read() == ""  # blocks until every writer has exited
        assert run.wait(60) == status
    assert not os.path.exists(directory)
    assert _gone(sleeper)


# --- the clients


def _server_bytes(grpc_client, stream, message=bytes(35)):
    """Return a complete etcd response, preceded by control frames."""
    return b"".join(
        (
            grpc_client.frame(grpc_client.SETTINGS, 0, 0, b"\0\5\0\0\x40\0"),
            grpc_client.frame(grpc_client.SETTINGS, grpc_client.ACK, 0, b""),
            grpc_client.frame(grpc_client.WINDOW_UPDATE, 0, 0, b"\0\0\0\x77"),
            grpc_client.frame(grpc_client.PING, 0, 0, b"12345678"),
            grpc_client.frame(grpc_client.HEADERS, grpc_client.END_HEADERS, stream, b"\x88"),
            grpc_client.frame(grpc_client.DATA, 0, stream, message),
            grpc_client.frame(
                grpc_client.HEADERS, grpc_client.END_HEADERS | grpc_client.END_STREAM, stream, b"\xbf"
            ),
        )
    )


def test_grpc_response_is_reassembled_from_any_fragments(grpc_client):
    session = grpc_client.puts(0, 0)
    for stream, cut in ((1, 1), (3, 7), (5, 1000)):
        session.request()
        data = _server_bytes(grpc_client, stream)
        pieces = [data[at : at + cut] for at in range(0, len(data), cut)]
        assert [session.receive(piece) for piece in pieces] == [None] * (len(pieces) - 1) + [True]
        # SETTINGS and PING must be acknowledged.
        assert session.pending == (
            grpc_client.frame(grpc_client.SETTINGS, grpc_client.ACK, 0, b"")
            + grpc_client.frame(grpc_client.PING, grpc_client.ACK, 0, b"12345678")
        )
        session.pending = b""


def test_grpc_response_without_a_value_is_a_failure(grpc_client):
    session = grpc_client.gets(0, 0)
    session.request()
    assert session.receive(_server_bytes(grpc_client, 1)) is False
    session.request()
    assert session.receive(grpc_client.frame(grpc_client.HEADERS, 5, 3, b"\x88")) is False
    session.request()
    assert session.receive(_server_bytes(grpc_client, 5, bytes(5 + 100))) is True
    with pytest.raises(ConnectionError):
        session.receive(grpc_client.frame(grpc_client.GOAWAY, 0, 0, bytes(8)))


def test_stream_reset_is_an_error_only_before_the_response(grpc_client):
    def reset(stream):
        return grpc_client.frame(grpc_client.RST_STREAM, 0, stream, bytes(4))

    session = grpc_client.puts(0, 0)
    session.request()
    assert session.receive(_server_bytes(grpc_client, 1) + reset(1)) is True
    session.request()
    assert session.receive(reset(1)) is None
    with pytest.raises(ConnectionError):
        session.receive(reset(3))


def test_later_calls_use_indexed_headers(grpc_client):
    session = grpc_client.puts(0, 0)
    first = session.request()
    second = session.request()
    assert b"/etcdserverpb.KV/Put" in first and b"/etcdserverpb.KV/Put" not in second
    assert second[9:15] == bytes((0x83, 0x86, 0xC1, 0xC0, 0xBF, 0xBE))
    assert (first[5:9], second[5:9]) == (b"\0\0\0\1", b"\0\0\0\3")


@pytest.mark.parametrize("size", [0, 127, 128, 16383])
def test_the_length_of_a_field_is_a_varint(grpc_client, size):
    head = bytes((0x12, size)) if size < 128 else bytes((0x12, size & 127 | 128, size >> 7))
    assert grpc_client.field(2, bytes(size)) == head + bytes(size)


def test_raftctl_reply_is_complete_at_its_newline(load):
    session = load.Lines(lambda: b"{}\n")
    assert session.request() == b"{}\n"
    assert [session.receive(piece) for piece in (b'{"ok":', b"true", b"}\n")] == [None, None, True]
    assert session.receive(b'{"ok":false,"error":{"code":"busy"}}\n') is False


@pytest.mark.parametrize("reply, sessions", [("reply_to_line", "load"), ("reply_to_call", "grpc_client")])
def test_clients_are_in_a_closed_loop_with_a_bare_server(load, reply, sessions):
    bare = importlib.import_module("bare")
    with bare.server(getattr(bare, reply)) as port:
        found = load.drive(port, 3, 0.01, 0.02, importlib.import_module(sessions).puts)
    assert found.refused == 0
    assert 0 < len(found.latencies_ns) <= found.replies
    assert found.ms(0) <= found.ms(50) <= found.ms(100)
    assert found.client_us > 0


def test_window_lasts_until_each_client_has_a_reply(load):
    """Each client must have written its key before the following read run."""
    bare = importlib.import_module("bare")

    def reply_slowly(data):
        time.sleep(0.1)  # replies that arrive together would all be counted anyway
        return bare.reply_to_line(data)

    with bare.server(reply_slowly) as port:
        found = load.drive(port, 9, 0, 0)
    assert len(found.latencies_ns) >= 9 and 0 < found.per_second < 1e9


def test_run_ends_early_when_all_clients_finish(load):
    bare = importlib.import_module("bare")
    with bare.server(bare.reply_to_line) as port:
        requests = [iter([b"{}\n"] * 5), iter([b"{}\n"] * 7)]

        def session(generator, client):
            return load.Lines(lambda: next(requests[generator], b""))

        # Far longer than any test may take.
        assert load.drive(port, 2, 0, 3600, session).replies == 12


def test_run_without_replies_has_no_latency(load):
    assert load.Load(0.0, [], 0, 0).ms(50) is None


# --- smoke tests


def _report(name, *options, **environment):
    done = subprocess.run(
        [sys.executable, str(BENCH / name), "--short", "--json", *options],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
        env={**os.environ, **environment},
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.long
def test_peers_reports_missing_systems_and_compares_checkouts_with_a_secret(tmp_path):
    # The cache is empty, and a short run downloads nothing.
    other = str(BENCH.parents[1])
    report = _report("peers", "--secret", "--against", other, XDG_CACHE_HOME=str(tmp_path))
    lacks = f"etcd is not in {tmp_path}/raftctl-bench"
    assert report["missing"] == {
        "etcd 3.4": lacks,
        "etcd 3.5": lacks,
        "pysyncobj": "PySyncObj is not installed",
    }
    rows = [(row["load"], row["clients"], row["system"]) for row in report["rows"]]
    assert rows == [
        (kind, clients, system)
        for clients in (1, 8, 64)
        for kind in ("write", "read", "stale read")
        for system in ("raftctl", other)
    ]
    assert all(row["refused"] == 0 and row["per_s"] > 0 and len(row["ratios"]) == 1 for row in report["rows"])
    assert os.listdir(tmp_path) == []


def test_against_rejects_a_directory_without_raftctl():
    done = subprocess.run(
        [sys.executable, str(BENCH / "peers"), "--against", "/"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2 and "there is no raftctl.py in /" in done.stderr


@pytest.mark.long
def test_cached_systems_have_ratios():
    downloads = importlib.import_module("downloads")
    try:
        downloads.etcd(downloads.NEWEST, fetch=False)
    except downloads.Missing as missing:
        pytest.skip(str(missing))
    report = _report("peers")
    for row in report["rows"]:
        assert row["refused"] == 0
        others = {
            other["system"]
            for other in report["rows"]
            if other is not row
            and other["per_s"]
            and (other["load"], other["clients"]) == (row["load"], row["clients"])
        }
        assert set(row["ratios"]) == others


@pytest.mark.long
def test_idle_compares_nodes_with_a_check_and_without(tmp_path):
    report = _report("idle", XDG_CACHE_HOME=str(tmp_path))
    assert {(row["system"], row["role"]) for row in report["rows"]} == {
        (system, role) for system in ("raftctl", "raftctl with a check") for role in ("leader", "follower")
    }
    assert report["missing"] and report["elections"] == 0


@pytest.mark.long
def test_commands_times_the_cli_the_client_and_the_pages():
    rows = _report("commands")["rows"]
    assert {"status", "transfer", "Python: put", "HTTP /"} <= rows.keys()
    assert all(min(row["raftctl"]) > 0 for row in rows.values())


@pytest.mark.long
def test_store_has_a_figure_in_each_row():
    rows = _report("store")["versions"]["this"]
    assert all(value > 0 for value in rows.values())
    assert rows["2 waiters for a lock: log entries"] == 4


@pytest.mark.long
def test_growth_has_a_row_for_each_size():
    rows = _report("growth")["rows"]
    grown = [(row["nodes"], row["value_bytes"], row["keys"]) for row in rows]
    assert grown == [(1, 100, 10), (3, 20_000, 50)]
    for row in rows:
        for kind in ("write", "read"):
            assert row[kind]["refused"] == 0
            assert 0 < row[kind]["p50_ms"] <= row[kind]["p99_ms"] <= row[kind]["longest_ms"]


@pytest.mark.parametrize("fetched, why", [(False, "etcd is not in "), (True, "apt-get")])
def test_unavailable_etcd_raises_missing(monkeypatch, tmp_path, fetched, why):
    downloads = importlib.import_module("downloads")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with pytest.raises(downloads.Missing, match=why):
        downloads.etcd("etcd 3.4", fetch=fetched)


@pytest.mark.long
def test_startup_reports_missing_etcdctl(tmp_path):
    report = _report("startup", XDG_CACHE_HOME=str(tmp_path))
    assert "etcdctl is not in" in report["missing"]
    assert {row["to_etcdctl"] for row in report["rows"]} == {None}
