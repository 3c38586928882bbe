"""Servers that differ, from the configuration file to `status` and `doctor`."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from support.fakes.systemctl import FakeSystemctl
from support.keys import KEY_A, KEY_B, write_secret
from support.live import cluster as support_cluster
from support.live.cluster import DOCTOR, WITH_SITE, Cluster, wait_for

# Gives each host its own /site, in the directory $SITE.
SITECUSTOMIZE = """
import os
if "SITE" in os.environ:
    _open, _realpath = os.open, os.path.realpath
    os.path.realpath = lambda path, **options: _realpath(
        os.environ["SITE"] + path if str(path).startswith("/site") else path, **options
    )
    os.open = lambda path, *args, **options: _open(
        os.environ["SITE"] + "/site" if path == "site" else path, *args, **options
    )
"""


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(support_cluster, "PROGRAM", WITH_SITE)
    settings = {"secretFile": "secret", "same": ["/site/etc", "!*.bak"], "services": "web.service"}
    with Cluster(tmp_path, 2, **settings) as made:
        for host in made.hosts:
            directory = Path(host.directory)
            write_secret(directory / "secret")
            host.etc = directory / "site/etc"
            host.etc.mkdir(parents=True)
            (host.etc / "web.conf").write_text("password one")
            (host.etc / "web.conf.bak").write_text(host.address)
            (directory / "site/www.pem").write_text("expired")
            (host.etc / "www.pem").symlink_to("../www.pem")
            host.systemd = FakeSystemctl(directory / "bin")
            host.environment.update(
                SITE=str(directory), PATH=f"{host.systemd.directory}:{os.environ['PATH']}"
            )
        made.start().leader()
        wait_for(lambda: has_compared(made.hosts[0]), "both hosts have read their files")
        wait_for(lambda: not any(host.problem_codes() for host in made.hosts), "the unit has started")
        yield made
        for host in made.hosts:
            host.kill()


def has_compared(host, keys=(1, 1)):
    reports = [row["report"] for row in host.request("status")["members"]]
    return all(reports) and sorted(len(report["files"]["keys"]) for report in reports) == sorted(keys)


def reload(host):
    host.write_config()
    host.request("reload")


def doctor(host):
    findings = json.loads(host.raftctl(*DOCTOR, "--json").stdout)["findings"]
    return [
        (each["code"], each["text"]) for each in findings if each["code"].startswith(("file", "unit_file"))
    ]


def test_edit_on_one_server_is_reported_during_a_rotation_and_moves_nothing(cluster):
    leader = cluster.leader()
    (standby,) = (host for host in cluster.hosts if host is not leader)
    term = leader.request("state")["term"]
    write_secret(Path(standby.directory, "secret"), KEY_A, KEY_B)
    reload(standby)
    wait_for(lambda: has_compared(leader, (1, 2)), "the standby uses both keys")
    wait_for(lambda: "edit_pending" not in leader.problem_codes(), "the standby has reported its reload")
    assert not leader.problem_codes()
    (leader.etc / "www.pem").write_text("renewed")
    reload(leader)
    wait_for(lambda: standby.problem_codes() == ["files_differ"], standby.log_text)
    assert [text.partition(":")[0] for _, text in doctor(standby)] == ["/site/etc/www.pem"]
    (standby.etc / "www.pem").write_text("renewed")
    reload(standby)
    wait_for(lambda: not standby.problem_codes(), standby.log_text)
    (leader.etc / "web.conf").write_text("password two")
    reload(leader)
    wait_for(lambda: standby.problem_codes() == ["files_differ"], standby.log_text)
    assert [(code, text.partition(":")[0]) for code, text in doctor(standby)] == [
        ("file_differs", "/site/etc/web.conf")
    ]
    assert "web.conf" not in json.dumps(standby.request("status"))
    (standby.etc / "web.conf").write_text("password two")
    reload(standby)
    wait_for(lambda: not leader.problem_codes(), leader.log_text)
    assert [code for code, _ in doctor(leader)] == ["files_ok"]
    assert (leader.state(), leader.request("state")["term"]) == ("LEADER", term)


def test_doctor_finds_one_file_among_thousands_and_compares_the_units(cluster):
    first, second = cluster.hosts
    for host, directory in (first, "lib"), (second, "usr/lib"):
        for number in range(3000):
            (host.etc / f"{number:060}").touch()
        files = {
            f"{directory}/web.service": "[Service]",
            "etc/web.service.d/50-raftctl.conf": host.address,
            "etc/web.service.d/local.conf": host.address,
        }
        paths = [Path(host.directory, name) for name in files]
        for path, text in zip(paths, files.values()):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        host.systemd.write("more-web.service", 'FragmentPath={}\nDropInPaths="{}" "{}"'.format(*paths))
    (second.etc / "zz").touch()
    names = [(code, text.partition(":")[0]) for code, text in doctor(first)]
    assert names == [("file_differs", "/site/etc/zz"), ("unit_file_differs", "web.service.d/local.conf")]


def test_unit_file_that_the_service_cannot_reach_is_only_a_warning(cluster):
    for host in cluster.hosts:
        link = Path(host.directory, "web.service")
        link.symlink_to(Path(host.directory, "hidden/web.service"))  # as with ProtectHome=
        host.systemd.write("more-web.service", f"FragmentPath={link}")
    assert [code for code, _ in doctor(cluster.hosts[0])] == ["files_unreadable"] * 2
    for host in cluster.hosts:
        host.settings["same"] = ["!*/web.service"]
        reload(host)
    assert [code for code, _ in doctor(cluster.hosts[0])] == ["files_ok"]


def test_alert_on_one_server_is_reported_until_the_other_has_one_too(cluster):
    for host, command, codes in zip(cluster.hosts, ("true", "cat"), (["safeguards_differ"], [])):
        host.settings["alert"] = command
        reload(host)
        wait_for(lambda codes=codes: cluster.hosts[0].problem_codes() == codes, host.log_text)
