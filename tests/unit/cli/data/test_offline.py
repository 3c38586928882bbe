"""Which data directory root prepares for `restore` and `recover`, and as whom it writes there."""

from __future__ import annotations

import json
import os
import pwd

import pytest

from raftctl.cli.data.offline import become_owner
from raftctl.config import installed_unit, locate
from raftctl.config.loader import load
from raftctl.util.errors import UsageError

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")

APP = pwd.getpwnam("nobody").pw_uid


@pytest.fixture
def became(tmp_path, monkeypatch):
    """The users that the process would have switched to."""
    found = []
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(tmp_path))
    monkeypatch.setattr(os, "setgroups", lambda groups: None)
    monkeypatch.setattr(os, "setgid", lambda group: None)
    monkeypatch.setattr(os, "setuid", found.append)
    return found


def make_node(directory, config_owner, data_owner, *, is_installed=False, **keys):
    path = directory / "c.json"
    path.write_text(json.dumps({"address": "tcp://localhost:8089", "dataDir": "d", **keys}))
    os.chown(path, config_owner, 0)
    if data_owner is not None:
        (directory / "d").mkdir()
        os.chown(directory / "d", data_owner, 0)
    if is_installed:
        unit = f"{installed_unit.MARKER}\n{installed_unit.ORIGIN}{path}\nUser=nobody\n"
        (directory / "original.service").write_text(unit)
    return load(str(path), environ={}).nodes[0]


@pytest.mark.parametrize("data_owner", [None, 0, 1234])
@pytest.mark.parametrize("keys", [{"user": "nobody"}, {"is_installed": True, "serviceName": "renamed"}])
def test_a_service_user_cannot_choose_the_directory(tmp_path, became, data_owner, keys):
    with pytest.raises(UsageError, match="unsafe permissions"):
        become_owner(make_node(tmp_path, APP, data_owner, **keys))
    assert (became, (tmp_path / "d").exists()) == ([], data_owner is not None)


@pytest.mark.parametrize("config_owner, data_owner", [(0, None), (0, APP), (APP, APP)])
def test_a_service_user_gets_their_own_directory(tmp_path, became, config_owner, data_owner):
    become_owner(make_node(tmp_path, config_owner, data_owner, user="nobody"))
    assert (became, (tmp_path / "d").stat().st_uid) == ([APP], APP)


@pytest.mark.parametrize("data_owner", [None, 0])
def test_a_node_that_root_starts_by_hand_may_use_any_file(tmp_path, became, data_owner):
    become_owner(make_node(tmp_path, APP, data_owner))
    assert became == []
