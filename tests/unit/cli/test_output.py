"""Text that other users have chosen is harmless in a listing or a hint."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftctl.cli import output
from raftctl.cli.jobs import common
from raftctl.kv.jobs import JobRecord


def test_a_cell_can_neither_control_the_terminal_nor_add_a_row():
    rows = [("\x1b[2J\n", "held"), (r"é\x2d", "held")]
    assert output.columns(rows) == [r"\x1b[2J\n  held", r"é\x2d      held"]


def test_hint_for_an_invalid_record_quotes_its_key():
    with pytest.raises(common.JobError, match=r"raftctl del 'a;reboot'$"):
        common.decode(JobRecord, SimpleNamespace(key="a;reboot", value=b"?"))
