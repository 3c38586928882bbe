"""The supervisor's response to SIGHUP."""

import os
import signal
from unittest.mock import Mock

import pytest

from raftctl.supervisor.main import Supervisor


@pytest.fixture
def terminal():
    """Make standard input a terminal, which hangs up when the returned file is closed."""
    saved = os.dup(0)
    ours, theirs = os.openpty()
    os.dup2(theirs, 0)
    os.close(theirs)
    with open(ours, "rb") as file:
        yield file
    os.dup2(saved, 0)
    os.close(saved)


@pytest.mark.parametrize("is_lost", [False, True])
def test_sighup_reloads_unless_the_terminal_is_lost(terminal, is_lost):
    if is_lost:
        terminal.close()
    supervisor = Mock()
    Supervisor._on_sighup(supervisor, signal.SIGHUP)
    assert supervisor._stop.called == is_lost
    assert supervisor._config_reload.start.called != is_lost
