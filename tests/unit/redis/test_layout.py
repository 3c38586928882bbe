"""The files of a host with Redis, and the shell scripts that must work without Python."""

import hashlib
import pathlib
import shutil
import signal
import subprocess

import pytest
from support.paths import TOP

from raftctl.config import builtin_agents
from raftctl.redis import layout
from raftctl.redis.server import read_conf_password

DROP_IN = (
    "[Unit]\nBefore=raftctl.service\nExecStart=x --replicaof 127.0.0.1 0 --unixsocket /run/a.sock --more\n"
)


@pytest.fixture
def prepare(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "UNITS", str(tmp_path))

    def write(product, text=DROP_IN):
        path = pathlib.Path(layout.RedisSite(product).drop_in)
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)

    return write


@pytest.mark.parametrize("product", layout.PRODUCTS)
def test_a_host_is_prepared_once_its_drop_in_is_finished(prepare, product):
    prepare(product, "[Service]\nNice=1\n")
    assert layout.is_released() and not layout.find_prepared()
    prepare(product, layout.UNFINISHED + DROP_IN)
    assert not layout.is_released() and layout.read_site() is None
    assert (layout.find_prepared("raftctl"), layout.find_prepared("other")) == (product, "")
    prepare(product)
    assert layout.read_site() == layout.RedisSite(product, "/run/a.sock")


def test_the_name_means_the_builtin_agent_unless_the_script_is_edited(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "_AGENT_SHA256", hashlib.sha256(b"the recipe").hexdigest())
    path = tmp_path / layout.AGENT
    assert builtin_agents.is_builtin((str(path),), str(tmp_path))
    for text, is_builtin in ("the recipe", True), ("the recipe, edited", False):
        path.write_text(text)
        assert builtin_agents.is_builtin((str(path),), str(tmp_path)) == is_builtin


def test_the_last_password_counts_also_in_an_included_file(tmp_path):
    conf = tmp_path / "redis.conf"
    conf.write_text(f"requirepass first\ninclude {tmp_path}/*.conf\n# requirepass no\n")
    assert read_conf_password(str(conf)) == "first"
    (tmp_path / "site.conf").write_text("requirepass 'it\\'s last'\n")
    assert read_conf_password(str(conf)) == "it's last"


@pytest.mark.parametrize(
    ("log", "rest"),
    [(b"", b""), (b"$1\r\n\0\r\n", b"$1\r\n\0\r\n"), (b"$9\r\nab" + bytes(9000), b"$9\r\n"), (bytes(9), b"")],
    ids=["empty", "whole", "torn", "only zeros"],
)
def test_trim_removes_only_a_last_line_that_ends_in_zeros(tmp_path, log, rest):
    (tmp_path / "a.1.incr.aof").write_bytes(log)
    subprocess.run(["sh", TOP / "raftctl/redis/trim.sh", tmp_path], check=True)
    assert (tmp_path / "a.1.incr.aof").read_bytes() == rest


@pytest.fixture
def demote(tmp_path, prepare):
    """Runs the keeper's script with the given commands, and returns whether it succeeds."""
    for name in "sed", "grep":
        (tmp_path / name).symlink_to(shutil.which(name))
    (tmp_path / layout.PASSWORD_FILE).write_text("\ufeffa $secret\r\nmore\n", encoding="utf-8")

    def run(setpriv="exit 1", systemctl="exit 1"):
        for name, text in ("timeout", 'shift; "$@"'), ("setpriv", setpriv), ("systemctl", systemctl):
            (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
            (tmp_path / name).chmod(0o700)
        script = layout.render_demotion(str(tmp_path))
        return (
            subprocess.run(["/bin/sh", "-c", script], env={"PATH": str(tmp_path)}, check=False).returncode
            == 0
        )

    return run


@pytest.mark.parametrize("product", layout.PRODUCTS)
def test_p10_the_keeper_demotes_as_the_user_of_the_server(tmp_path, prepare, demote, product):
    prepare(product)
    assert demote(setpriv='printf "%s\\n" "$REDISCLI_AUTH" "$*" > "$0.log"')
    password, arguments = (tmp_path / "setpriv.log").read_text().splitlines()
    assert password == "a $secret" and "secret" not in arguments
    assert arguments.startswith(f"--reuid {product} --regid {product} ")
    assert arguments.endswith(f"{product}-cli -e -s /run/a.sock replicaof 127.0.0.1 0")


def test_p10_the_keeper_kills_a_server_that_does_not_obey(prepare, demote):
    prepare("redis")
    with subprocess.Popen(["sleep", "600"]) as process:
        has_succeeded = demote(systemctl=f"echo {process.pid}")
        process.terminate()
    assert has_succeeded and process.returncode == -signal.SIGKILL


def test_p10_the_keeper_fails_unless_the_server_is_released_or_known_to_be_dead(prepare, demote):
    assert demote()
    prepare("redis")
    assert demote(systemctl="echo 0") and not demote()
