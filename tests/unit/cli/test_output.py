"""Text that other users have chosen is harmless in a listing or a hint."""

from __future__ import annotations

import itertools
import sys
from types import SimpleNamespace

import pytest

from raftctl.cli import output
from raftctl.cli.jobs import common
from raftctl.kv.jobs import JobRecord


def test_a_cell_can_neither_control_the_terminal_nor_add_a_row():
    rows = [("\x1b[2J\n", "held"), (r"é\x2d", "held")]
    assert output.columns(rows) == [r"\x1b[2J\n  held", r"é\x2d      held"]


def escape_slowly(text, keep):
    return "".join(
        c if c in keep or (c.isprintable() and c != "\\") else c.encode("unicode_escape").decode()
        for c in text
    )


@pytest.mark.slow
@pytest.mark.parametrize("keep", ["", "\\", "\n", "\\\n\t"])
def test_escape_treats_each_character_alone(keep):
    texts = map("".join, itertools.product("\\'\"n\n\t\0é\x9b", repeat=4))
    for text in (*texts, "".join(map(chr, range(0, sys.maxunicode, 97)))):
        assert output.escape(text, keep) == escape_slowly(text, keep)


def test_escape_makes_no_call_for_each_character():
    calls = []
    sys.setprofile(lambda *event: calls.append(None))
    try:
        output.escape("é\n\x01'" * 1000, keep="\\")
    finally:
        sys.setprofile(None)
    assert len(calls) < 50


def test_hint_for_an_invalid_record_quotes_its_key():
    with pytest.raises(common.JobError, match=r"raftctl del 'a;reboot'$"):
        common.decode(JobRecord, SimpleNamespace(key="a;reboot", value=b"?"))
