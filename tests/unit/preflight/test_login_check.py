"""The refusal of units that take their service out of the unit with a login."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftctl.config import locate
from raftctl.failover.units.status import UnitStatus
from raftctl.preflight import login_check, rules
from raftctl.resources.systemd import dropins, logins

UNIT = "app.service"


@pytest.fixture
def find(tmp_path, monkeypatch):
    module = tmp_path / "pam_systemd.so"
    module.touch()
    monkeypatch.setattr(logins, "PAM_MODULES", (str(module),))

    def check(command, pam_name=""):
        shown = f"ExecStart={{ path={command.split()[0]} ; argv[]={command} ; ignore_errors=no ; pid=0 }}"
        monkeypatch.setattr(logins, "find_starts", lambda units: dict.fromkeys(units, shown))
        site = SimpleNamespace(
            units=SimpleNamespace(managed={UNIT: UnitStatus(pam_name=pam_name), "app.timer": UnitStatus()})
        )
        return list(login_check.check_escapes(site))

    return check


@pytest.mark.parametrize(
    ("line", "is_refused"),
    [
        ("env -i su - app -c hunter2", True),
        ("/usr/bin/env - PATH=/bin /sbin/runuser -l app -c hunter2", True),
        ("true && exec env -i sudo -iu app hunter2", True),
        ("case $1 in start) env -i su - app -c hunter2 ;; esac", True),
        ("su - app -c 'systemctl --user start hunter2'", True),
        ("runuser -l app -c 'podman run -e hunter2 image'", True),
        ("su - app -c daemon", False),
        ("su - app -c 'env -i daemon'", False),
        ("su - app -c 'podman ps'", False),
        ("env -i XDG_SESSION_CLASS=none su - app -c daemon", False),
        ("env -i runuser -u app -- daemon", False),
        ("env -i gosu app daemon", False),
        ("echo do not use: env -i su - app", False),
        ("podman run image", False),
    ],
)
@pytest.mark.parametrize("form", ["/bin/sh -c {line}", "{script} start", "/bin/bash {script}"])
def test_p6_a_login_that_the_drop_in_cannot_contain_is_refused(find, tmp_path, form, line, is_refused):
    script = tmp_path / "start"
    script.write_text(f"#!/bin/sh\n# ; env -i su - app\n  {line}\n")
    found = find(form.format(line=line, script=script))
    assert [hazard.subject for hazard in found] == [UNIT] * is_refused
    assert "hunter2" not in repr(found)


def test_a_script_that_is_missing_or_a_host_without_sessions_is_no_evidence(find, tmp_path):
    assert find(str(tmp_path / "missing")) == []
    (tmp_path / "pam_systemd.so").unlink()
    assert find("/usr/bin/env -i su - app") == []


@pytest.mark.parametrize(
    ("include", "common", "is_refused"),
    [
        ("session include common", "-session optional pam_systemd.so", True),
        ("@include common", "session optional pam_systemd.so", True),
        ("auth include common", "session optional pam_systemd.so", False),
        ("@include common", "# session optional pam_systemd.so\n@include crond", False),
        ("@include common", "session [success=1] pam_succeed_if.so\nsession optional pam_systemd.so", False),
    ],
)
def test_p6_a_cron_whose_jobs_get_sessions_is_refused(
    find, tmp_path, monkeypatch, include, common, is_refused
):
    monkeypatch.setattr(logins, "PAM_DIRECTORY", str(tmp_path))
    (tmp_path / "crond").write_text(f"session required pam_loginuid.so\n{include}\n")
    (tmp_path / "common").write_text(common)
    assert len(find("/usr/sbin/crond -n")) == len(find("/bin/true", pam_name="crond")) == is_refused


def test_a_unit_that_needs_its_session_keeps_it_even_while_its_script_is_unreadable(
    find, tmp_path, monkeypatch
):
    def is_contained(**properties):
        text = dropins.render_all("raftctl", {UNIT: UnitStatus(**properties)})[UNIT]
        (tmp_path / f"{UNIT}.d" / "50-raftctl.conf").write_text(text)
        return logins.NO_SESSION in text

    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(tmp_path))
    (tmp_path / f"{UNIT}.d").mkdir()
    script = tmp_path / "start"
    find(str(script))
    assert is_contained()
    script.write_text("#!/bin/sh\nsu - app -c 'systemctl --user start app'\n")
    assert not is_contained()
    script.unlink()
    assert not is_contained()
    script.write_text("#!/bin/sh\nsu - app -c daemon\n")
    assert is_contained()
    assert not is_contained(pam_name="login")


def test_the_rule_is_a_refusal():
    assert [rule.kind for rule in rules.RULES if rule.check is login_check.check_escapes] == [
        rules.DefectKind.HAZARD
    ]
