"""A short run of `tests/run fuzz` with a fixed seed, and proof that it notices a crash or a hang (P8)."""

from __future__ import annotations

import contextlib
import itertools
import time

import pytest
from fuzz import files, runner
from fuzz.targets import TARGETS
from support.live import cluster

from raftctl.config.json_file import read_object
from raftctl.storage.reader import survey

SEED = 1
CASES = 30


@pytest.fixture(scope="module")
def subjects(tmp_path_factory):
    """The subject for each `Target.setup`. Targets share a daemon here, to save its start."""
    with contextlib.ExitStack() as stack:
        yield {
            setup: stack.enter_context(setup(tmp_path_factory.mktemp("fuzz")))
            for setup in dict.fromkeys(target.setup for target in TARGETS.values())
        }


@pytest.mark.parametrize("name", TARGETS)
def test_p8_mutated_input_causes_no_crash_or_hang(subjects, name):
    target = TARGETS[name]
    shared = target._replace(setup=lambda _: contextlib.nullcontext(subjects[target.setup]))
    result = runner.run(shared, itertools.islice(runner.inputs(name, SEED), CASES))
    if result.fault:
        raise AssertionError(f"tests/run fuzz --only {name} --seed {SEED} --cases {CASES}") from result.fault


def test_files_are_valid_before_mutation(tmp_path):
    """Otherwise every case would fail the same early check."""
    data_dir = files.write_data_directory(tmp_path)
    assert not survey(data_dir).damage
    files.start_from(data_dir)
    for configuration in files.CONFIGURATIONS:
        (tmp_path / "config.json").write_bytes(configuration)
        files.load_configuration(str(tmp_path / "config.json"))


def test_parser_crash_is_saved_and_can_be_replayed(tmp_path, monkeypatch):
    monkeypatch.setattr("raftctl.config.loader.read_object", lambda path: 1 / 0)
    assert runner.main(["--only", "config", "--seed", "7", "--cases", "3", "--save", str(tmp_path)]) == 1
    (saved,) = tmp_path.iterdir()
    assert saved.read_bytes() == next(runner.inputs("config", 7))
    assert runner.main(["--only", "config", "--replay", str(saved)]) == 1
    monkeypatch.setattr("raftctl.config.loader.read_object", read_object)
    assert runner.main(["--only", "config", "--replay", str(saved)]) == 0


def test_parser_hang_is_found(monkeypatch):
    monkeypatch.setattr("raftctl.config.loader.read_object", lambda path: time.sleep(3600))
    assert isinstance(runner.run(TARGETS["config"], [b"{}"], deadline_s=0.1).fault, runner.Hang)


@pytest.mark.parametrize(
    ("name", "function", "fault", "deadline_s", "expected"),
    [
        ("peer-plain", "raftctl.cluster.node.Node.receive", "1 / 0", 60, AssertionError),
        ("peer-plain", "raftctl.cluster.node.Node.receive", "time.sleep(3600)", 0.5, runner.Hang),
        ("http", "raftctl.server.http_server.reply_to", "1 / 0", 60, AssertionError),
    ],
    ids=["node exits", "node loop hangs", "internal error is only logged"],
)
def test_daemon_fault_is_found(tmp_path, monkeypatch, name, function, fault, deadline_s, expected):
    (tmp_path / "sitecustomize.py").write_text(
        f"import sys, time\nsys.path.insert(0, {cluster.TOP!r})\n"
        f"import raftctl.cluster.node, raftctl.server.http_server\n{function} = lambda *_: {fault}\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(cluster, "PROGRAM", cluster.WITH_SITE)
    result = runner.run(TARGETS[name], itertools.islice(runner.inputs(name, SEED), CASES), deadline_s)
    assert result.cases and isinstance(result.fault, expected)
