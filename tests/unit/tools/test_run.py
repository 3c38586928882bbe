"""`tests/run`: argument passing, totals, cleanup and virtual environments."""

import contextlib
import importlib.machinery
import importlib.util
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest
from support.paths import TOP

pytestmark = pytest.mark.slow

RUN = TOP / "tests" / "run"


def load():
    loader = importlib.machinery.SourceFileLoader("tests_run", str(RUN))
    module = importlib.util.module_from_spec(importlib.util.spec_from_loader("tests_run", loader))
    loader.exec_module(module)
    return module


runner = load()


@pytest.fixture
def tree(tmp_path):
    """A minimal checkout for the runner to work on."""
    top = tmp_path / "checkout"
    (top / "tests" / "unit").mkdir(parents=True)
    shutil.copy(RUN, top / "tests" / "run")
    (top / "tests" / "system").mkdir()
    (top / "tests" / "system" / "test_all.py").write_text("def test_all(): pass\n")
    (top / "pyproject.toml").write_text('[tool.pytest.ini_options]\naddopts = "-p no:cacheprovider"\n')
    return top


def write_test(top, body, name="test_it.py"):
    (top / "tests" / "unit" / name).write_text(body)


def command(top, *arguments):
    return [sys.executable, str(top / "tests" / "run"), *map(str, arguments)]


def environment(tmp_path, **more):
    """Return an environment with a private TMPDIR, so that leftover files can be detected."""
    place = tmp_path / "temporary"
    place.mkdir(exist_ok=True)
    return {**os.environ, "TMPDIR": str(place), "XDG_CACHE_HOME": str(tmp_path / "cache"), **more}


def run(top, *arguments, cwd=None, **more):
    return subprocess.run(
        command(top, *arguments),
        cwd=cwd or top.parent,
        env=environment(top.parent, **more),
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=120,
        check=False,
    )


def files(directory):
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def test_arguments_are_forwarded_and_no_files_remain(tree):
    write_test(tree, "def test_one(): pass\ndef test_two(tmp_path): (tmp_path / 'x').write_text('x')\n")
    before = files(tree)
    done = run(tree, "-k", "two", RAFTCTL_CONFIG="/nowhere")
    assert (done.returncode, "1 passed, 2 deselected" in done.stdout) == (0, True), done.stdout
    assert (files(tree), files(tree.parent / "temporary")) == (before, [])


def test_exit_status_is_that_of_pytest(tree):
    write_test(tree, "def test_one(): assert 1 == 2\n")
    assert run(tree).returncode == 1
    assert run(tree, "-k", "nothing").returncode == 5


def test_scenarios_subcommand_runs_only_scenarios(tree):
    write_test(tree, "def test_one(): assert 1 == 2\n")
    (tree / "tests" / "unit" / "raft").mkdir()
    write_test(
        tree,
        "import os\ndef test_first(): assert os.environ['RAFTCTL_REWRITE'] == '1'\n",
        "raft/test_scenarios.py",
    )
    done = run(tree, "scenarios", "-k", "first", "--rewrite")
    assert (done.returncode, "1 passed" in done.stdout) == (0, True), done.stdout


@pytest.mark.parametrize("program", runner.PROGRAMS)
def test_programs_receive_all_arguments(tree, program):
    directory = tree / "tests" / program
    directory.mkdir()
    (directory / "__main__.py").write_text("import sys\nprint(sys.argv[1:])\nsys.exit(7)\n")
    done = run(tree, program, "--seed", "3")
    assert (done.returncode, done.stdout) == (7, "['--seed', '3']\n")


def test_fuzz_runs_the_chosen_targets_for_the_given_time(tmp_path):
    done = subprocess.run(
        command(TOP, "fuzz", "--minutes", "0.002", "--only", "journal", "--seed", "3"),
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert [line.split()[0] for line in done.stdout.splitlines()] == ["seed", "journal"]


def test_paths_are_relative_to_the_working_directory(tree):
    write_test(tree, "def test_one(): pass\n")
    write_test(tree, "def test_other(): assert 1 == 2\n", "test_other.py")
    done = run(tree, "test_it.py::test_one", cwd=tree / "tests" / "unit")
    assert (done.returncode, "1 passed" in done.stdout) == (0, True), done.stdout


MEETING = """
import pathlib, time
def test_meeting():
    mine, other = pathlib.Path({0!r}), pathlib.Path({1!r})
    mine.touch()
    end = time.monotonic() + 60
    while not other.exists():
        assert time.monotonic() < end
        time.sleep(0.01)
"""


def test_full_run_is_parallel_and_fails_if_either_part_fails(tree):
    places = [str(tree.parent / name) for name in ("one", "other")]
    write_test(tree, MEETING.format(*places) + "def test_other(): assert 1 == 2\n")
    (tree / "tests" / "system" / "test_all.py").write_text(MEETING.format(*reversed(places)))
    done = run(tree)
    closing = [line for line in done.stdout.splitlines() if line[:1].isdigit() and "passed" in line]
    assert (done.returncode, len(closing)) == (1, 2), done.stdout
    assert closing[0].startswith("1 passed") and closing[1].startswith("1 failed, 1 passed")
    assert last_line(done.stdout).startswith("FAILED: 2 passed, 1 failed, 0 errors, 0 skipped in ")


COUNTED = """
import atexit
def record(sign):
    with open({0!r}, "a") as log:
        log.write(sign)
record("+")
atexit.register(record, "-")
"""


def test_one_core_runs_two_parts_at_a_time_and_shows_them_in_order(tree):
    log = tree.parent / "log"
    (tree / "tests" / "conftest.py").write_text(COUNTED.format(str(log)))
    for number in range(4):
        body = f"def test_it(): assert print('PART', {number})\n"
        (tree / "tests" / "system" / f"test_{number}.py").write_text(body)
    core = str(min(os.sched_getaffinity(0)))
    done = subprocess.run(
        ["taskset", "-c", core, *command(tree)],
        env=environment(tree.parent),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert max(itertools.accumulate(1 if sign == "+" else -1 for sign in log.read_text())) <= 2
    assert re.findall(r"^PART (.)", done.stdout, re.MULTILINE) == list("0123")
    assert last_line(done.stdout).startswith("FAILED: 1 passed, 4 failed")


def last_line(output):
    return output.splitlines()[-1]


FAILING_THREAD = """
import threading
def test_one():
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()
"""


def test_exception_in_a_thread_fails_each_part_only_with_strict_threads(tree):
    write_test(tree, FAILING_THREAD)
    (tree / "tests" / "system" / "test_all.py").write_text(FAILING_THREAD)
    assert run(tree).returncode == 0
    done = run(tree, "--strict-threads")
    assert done.returncode == 1, done.stdout
    assert last_line(done.stdout).startswith("FAILED: 0 passed, 2 failed")


def test_quick_runs_each_unit_test_once_and_in_parallel_unless_it_is_slow(tree):
    places = [str(tree.parent / name) for name in ("one", "other")]
    write_test(tree, MEETING.format(*places) + "import pytest\n@pytest.mark.slow\ndef test_slow(): pass\n")
    (tree / "tests" / "unit" / "net").mkdir()
    skipped = "import pytest\ndef test_skipped(): pytest.skip()\n"
    write_test(tree, MEETING.format(*reversed(places)) + skipped, "net/test_new.py")
    done = run(tree, "quick")
    assert done.returncode == 0, done.stdout
    assert last_line(done.stdout).startswith("OK: 2 passed, 0 failed, 0 errors, 1 skipped in ")


MARKED = """
import pytest
def test_plain(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.slow
@pytest.mark.smoke
def test_smoke(): pass
@pytest.mark.slow
@pytest.mark.long
def test_long(): pass
"""


@pytest.mark.parametrize(
    "schedule, expected",
    [("", "plain smoke"), ("rest", "slow"), ("all", "plain slow smoke"), ("long", "long")],
)
def test_schedule_runs_its_tests_once_also_in_a_part_inside_another(tree, schedule, expected):
    (tree / "tests" / "unit" / "net").mkdir()
    write_test(tree, MARKED, "net/test_it.py")
    done = run(tree, schedule, "-rp")
    passed = re.findall(r"^PASSED tests/unit/net/test_it.py::test_(\w+)", done.stdout, re.MULTILINE)
    assert sorted(passed) == expected.split(), done.stdout


def test_each_part_exists():
    assert [part for part in runner.PARTS if not (TOP / part).exists()] == []


@pytest.mark.parametrize("keyword, status, total", [("one", 0, "OK: 1 passed"), ("nothing", 5, "FAILED: 0")])
def test_quick_needs_a_selected_test_in_only_one_part(tree, keyword, status, total):
    write_test(tree, "def test_one(): pass\ndef test_two(): assert 1 == 2\n")
    done = run(tree, "quick", "-k", keyword)
    assert done.returncode == status, done.stdout
    assert last_line(done.stdout).startswith(total)


@pytest.mark.parametrize(
    "body, status, errors",
    [
        ("import os\ndef test_one(): os.kill(os.getpid(), 9)\n", 137, 0),
        ("import os\ndef test_one(): os._exit(0)\n", 1, 0),
        ("def test_one(): raise KeyboardInterrupt\n", 2, 0),
        ("import missing_module\n", 2, 1),
    ],
)
def test_total_reports_a_part_that_did_not_finish(tree, body, status, errors):
    write_test(tree, body)
    done = run(tree)
    total = last_line(done.stdout)
    assert done.returncode == status, done.stdout
    assert total.startswith(f"FAILED: 1 passed, 0 failed, {errors} errors")
    assert total.endswith("1 of 2 parts did not finish")


def test_option_value_is_not_treated_as_a_path(tmp_path, monkeypatch):
    (tmp_path / "tests").mkdir()
    monkeypatch.chdir(tmp_path)
    assert runner.absolute("tests", "-k") == "tests"
    assert runner.absolute("tests", "-q") == str(tmp_path / "tests")
    assert runner.absolute("tests", "") == str(tmp_path / "tests")
    assert runner.absolute("-k", "") == "-k"


def test_environment_hides_the_users_raftctl():
    found = runner.clean_environment(
        {
            "RAFTCTL_CONFIG": "x",
            "NOTIFY_SOCKET": "x",
            "PYTEST_ADDOPTS": "x",
            "PYTHONDONTWRITEBYTECODE": "1",
            "HOME": "/root",
        }
    )
    assert found == {"HOME": "/root", "PYTHONPATH": str(TOP), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}


ORPHAN = """
import subprocess, sys
def test_one():
    # An orphan in its own session, like the children of a supervisor.
    keep = "import subprocess; subprocess.Popen(['sleep', '600.MARK'], start_new_session=True)"
    subprocess.run([sys.executable, "-c", keep], check=True)
    subprocess.Popen(["sleep", "600.MARK"], start_new_session=True)
"""


def test_leftover_processes_are_killed(tree):
    mark = str(os.getpid())
    write_test(tree, ORPHAN.replace("MARK", mark))
    assert "1 passed" in run(tree).stdout
    assert [args for args in processes() if args == f"sleep 600.{mark}"] == []


def processes():
    """Return the command lines of all processes."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            found.append(path.read_bytes().strip(b"\0").replace(b"\0", b" ").decode("utf-8", "replace"))
    return found


INTERRUPTED = """
import time
def test_one():
    print("RUNNING", flush=True)
    for _ in range(6000):  # a signal just before one long sleep would not end it
        time.sleep(0.1)
"""


def interrupt(tree, number, argument="-s"):
    """Send the runner one signal once a test prints RUNNING. Return its exit status and further output."""
    with subprocess.Popen(
        command(tree, argument),
        cwd=tree.parent,
        env=environment(tree.parent),
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as running:
        watchdog = threading.Timer(60, running.kill)
        watchdog.start()
        for line in running.stdout:
            if "RUNNING" in line:
                break
        running.send_signal(number)
        output = running.stdout.read()
        watchdog.cancel()
    return running.returncode, output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_stops_the_tests_and_cleans_up(tree, number):
    write_test(tree, INTERRUPTED)
    status, output = interrupt(tree, number)
    assert status == 128 + number
    assert "KeyboardInterrupt" in output
    assert files(tree.parent / "temporary") == []


SWALLOWING = """
import os, time
def test_one():
    runner = os.getppid()
    while os.getppid() == runner:
        try:
            print("RUNNING", flush=True)
            time.sleep(5)
        except KeyboardInterrupt:
            print("SWALLOWED", flush=True)
"""


def test_one_signal_stops_a_test_that_swallows_the_interrupt(tree):
    write_test(tree, SWALLOWING)
    status, output = interrupt(tree, signal.SIGTERM)
    assert (status, output.count("SWALLOWED")) == (128 + signal.SIGTERM, 1)
    assert files(tree.parent / "temporary") == []


SLOW_TO_STOP = f"""
import time
try:
    print("RUNNING", flush=True)
    for _ in range(6000):  # a signal just before one long sleep would not end it
        time.sleep(0.1)
except KeyboardInterrupt:
    time.sleep({runner.STOP_TIMEOUT_S} + 2)
    print("SUMMARY")
"""


def test_interrupted_program_may_take_longer_to_stop_than_a_test(tree):
    (tree / "tests" / "simulation").mkdir()
    (tree / "tests" / "simulation" / "__main__.py").write_text(SLOW_TO_STOP)
    assert interrupt(tree, signal.SIGINT, "simulation") == (128 + signal.SIGINT, "SUMMARY\n")


def test_alarm_during_the_cleanup_changes_nothing(tree):
    mark = str(os.getpid())
    write_test(tree, ORPHAN.replace("MARK", mark))
    # Only code in the runner's process can deliver the signal at this point.
    code = """
import runpy, signal, sys
def trace(frame, event, argument):
    if frame.f_code.co_name == "kill_orphans":
        print("ALARM")
        signal.raise_signal(signal.SIGALRM)
sys.settrace(trace)
runpy.run_path("tests/run", run_name="__main__")
"""
    output = subprocess.check_output(
        [sys.executable, "-c", code], cwd=tree, env=environment(tree.parent), text=True, timeout=120
    )
    assert "ALARM" in output
    assert f"sleep 600.{mark}" not in processes()
    assert files(tree.parent / "temporary") == []


# The virtual environment


FAKE = """#!/bin/sh
# A fake Python {version} that supports the version probe, `-m venv DIR` and `-m pip`.
echo "$*" | head -n 1 >> {log}
case "$1 $2" in
  "-c "*) echo "{version} {pytest}" ;;
  "-m venv") {venv}; mkdir -p "$3/bin"
    sed 's/{version} 0/{version} 8/' "$0" > "$3/bin/python3"; chmod +x "$3/bin/python3" ;;
  "-m pip") {pip} ;;
esac
"""


@pytest.fixture
def fake(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def make(version="3.99.0", pytest=0, venv=":", pip=":"):
        path = tmp_path / "python3"
        path.write_text(FAKE.format(version=version, pytest=pytest, venv=venv, pip=pip, log=tmp_path / "log"))
        path.chmod(0o755)
        return str(path)

    return make


def test_linters_of_another_version_are_replaced_by_the_pinned_ones(fake, tmp_path):
    assert runner.with_linters(fake()) == str(tmp_path / "cache/raftctl-tests/3.99.0-lint/bin/python3")
    (install,) = calls(tmp_path, "-m pip")
    assert install.split()[-2:] == [f"{name}=={version}" for name, version in runner.LINTERS.items()]


def test_lint_checks_the_anchors_of_the_mutants(fake):
    commands = runner.commands_for(fake(), ["lint"])
    assert ["tests/mutation", "--anchors"] in [command[1:] for command in commands]


def calls(tmp_path, what):
    return [line for line in (tmp_path / "log").read_text().splitlines() if line.startswith(what)]


def test_a_python_with_pytest_is_used_as_it_is(fake, tmp_path):
    python = fake(pytest=8)
    assert runner.with_pytest(python) == python
    assert not (tmp_path / "cache").exists()


def test_environment_is_created_once(fake, tmp_path):
    python = fake()
    inside = str(tmp_path / "cache/raftctl-tests/3.99.0/bin/python3")
    assert [runner.with_pytest(python), runner.with_pytest(python)] == [inside, inside]
    assert len(calls(tmp_path, "-m venv")) == 1
    assert sorted(os.listdir(tmp_path / "cache/raftctl-tests")) == ["3.99.0", "3.99.0.lock"]


def test_environment_is_recreated_if_its_python_is_gone(fake, tmp_path):
    python = fake()
    inside = runner.with_pytest(python)
    os.unlink(inside)
    os.symlink("/nowhere/python3", inside)
    assert runner.with_pytest(python) == inside
    assert len(calls(tmp_path, "-m venv")) == 2


def test_concurrent_runs_create_one_environment(fake, tmp_path):
    # The first run blocks in pip on a named pipe, so the test needs no sleep.
    os.mkfifo(tmp_path / "gate")
    python = fake(pip=f"cat {tmp_path}/gate > {tmp_path}/passed")
    code = f"import runpy; print(runpy.run_path({str(RUN)!r})['with_pytest']({python!r}))"
    runs = [
        subprocess.Popen(
            [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        for _ in range(2)
    ]
    with open(tmp_path / "gate", "w") as gate:
        gate.write("go\n")
    output = {process.communicate(timeout=60)[0] for process in runs}
    assert output == {f"{tmp_path}/cache/raftctl-tests/3.99.0/bin/python3\n"}
    assert len(calls(tmp_path, "-m pip")) == 1


@pytest.mark.parametrize(
    "broken, why",
    [
        (
            {"venv": "echo No module named venv; exit 1"},
            r"cannot create a virtual environment; on Debian, .*\(No module named venv\)",
        ),
        (
            {"pip": "echo Retrying; echo no route to host; exit 1"},
            r"cannot download pytest; .*\(no route to host\)",
        ),
    ],
)
def test_p9_failed_setup_reports_one_line_and_leaves_no_partial_environment(broken, why, fake, tmp_path):
    with pytest.raises(runner.CannotRun, match=why) as failed:
        runner.with_pytest(fake(**broken))
    assert "\n" not in str(failed.value)
    assert os.listdir(tmp_path / "cache/raftctl-tests") == ["3.99.0.lock"]


@pytest.mark.parametrize(
    "name, mode, owner",
    [
        (".", 0o777, -1),
        ("raftctl-tests", 0o1777, -1),
        ("raftctl-tests/3.99.0", 0o777, -1),
        ("raftctl-tests", 0o700, 4242),
    ],
)
def test_cache_that_another_user_can_write_is_not_executed(fake, monkeypatch, name, mode, owner):
    if owner != -1 and os.geteuid() != 0:
        pytest.skip("only root can give a directory away")
    # Not in `tmp_path`, which other users cannot enter.
    with tempfile.TemporaryDirectory(dir="/tmp") as cache:
        monkeypatch.setenv("XDG_CACHE_HOME", cache)
        os.chmod(cache, 0o1777)
        Path(runner.with_pytest(fake())).write_text(f"#!/bin/sh\ntouch {cache}/ran; exit 1\n")
        Path(cache, "raftctl-tests").chmod(0o755)
        Path(cache, name).chmod(mode)
        os.chown(Path(cache, name), owner, -1)
        with pytest.raises(runner.CannotRun, match="another user"):
            runner.with_pytest(fake())
        assert not Path(cache, "ran").exists()


def test_p9_unwritable_home_is_reported_in_one_line(fake, tree):
    # Not even root can create a directory in /proc.
    done = run(tree, "--python", fake(), HOME="/proc", XDG_CACHE_HOME="")
    (line,) = done.stdout.splitlines()
    assert done.returncode == runner.EXIT_CANNOT_RUN
    assert "/proc/.cache" in line and "XDG_CACHE_HOME" in line


def test_p9_old_or_missing_python_is_reported(fake):
    with pytest.raises(runner.CannotRun, match=r"is Python 3\.8\.1; use 3\.9 or newer"):
        runner.with_pytest(fake(version="3.8.1"))
    with pytest.raises(runner.CannotRun, match="/nowhere/python3 does not run"):
        runner.with_pytest("/nowhere/python3")
