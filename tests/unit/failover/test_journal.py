"""The format of the resource journal."""

import pytest

from raftctl.failover.journal import parse_journal


def test_deeply_nested_journal_is_damaged():
    with pytest.raises(ValueError):
        parse_journal("[" * 100_000)
