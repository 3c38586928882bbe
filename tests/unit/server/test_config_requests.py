"""Who is told why an edited configuration is refused."""

from __future__ import annotations

import os
import time
from types import SimpleNamespace

import pytest

from raftctl import ipc
from raftctl.actions import ChangesRequest, Empty
from raftctl.net import permissions
from raftctl.net.protocol import CommandError
from raftctl.server.config_requests import ConfigHandlers
from raftctl.util.error_codes import ErrorCode

both_actions = pytest.mark.parametrize("action", [ConfigHandlers.changes, ConfigHandlers.reload])

TOKEN = "ops:hunter2"
GID = 4242


def refusal(action, caller):
    reports = SimpleNamespace()

    def answer(message):
        reports.config = ipc.ConfigStatus(time.monotonic_ns(), TOKEN)
        reports.reload = ipc.ReloadResult(time.monotonic_ns(), TOKEN)

    assert caller.can_write
    request = ChangesRequest() if action is ConfigHandlers.changes else Empty()
    with pytest.raises(CommandError) as refused:
        action(ConfigHandlers(SimpleNamespace(supervisor=reports), answer), request, 1, caller)
    assert refused.value.code is ErrorCode.REFUSED
    return f"{refused.value} {refused.value.hint}"


@both_actions
@pytest.mark.parametrize("uid, is_told", [(0, True), (os.geteuid(), True), (os.geteuid() + 1, False)])
def test_p8_file_is_quoted_only_to_root_and_the_daemons_user(action, monkeypatch, uid, is_told):
    monkeypatch.setattr(permissions, "peer_credentials", lambda sock: (1, uid, GID))
    monkeypatch.setattr(permissions, "group_id", lambda name: GID)
    assert (TOKEN in refusal(action, permissions.unix_caller(None))) == is_told


@both_actions
def test_p8_file_is_not_quoted_on_an_open_command_port(action):
    address = ("127.0.0.1", 8090)
    caller = permissions.tcp_caller(SimpleNamespace(getsockname=lambda: address), address, is_open=True)
    assert TOKEN not in refusal(action, caller)


@pytest.mark.parametrize("is_stalled", [False, True])
def test_the_file_system_is_blamed_only_if_the_read_has_stalled(is_stalled):
    reports = SimpleNamespace(config=ipc.ConfigStatus(stalled_ns=time.monotonic_ns()))  # an earlier request

    def answer(message):
        if is_stalled:
            reports.config = ipc.ConfigStatus(stalled_ns=time.monotonic_ns())

    handlers = ConfigHandlers(SimpleNamespace(supervisor=reports), answer)
    with pytest.raises(CommandError) as raised:
        handlers.changes(ChangesRequest(), 0.02, None)
    assert raised.value.code is ErrorCode.TIMEOUT
    assert ("file system" in raised.value.hint) == is_stalled
