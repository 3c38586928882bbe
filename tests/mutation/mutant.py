"""A mutant replaces a piece of source text, and names the tests that must detect the change."""

from __future__ import annotations

from typing import NamedTuple


class Mutant(NamedTuple):
    """Replaces `before`, which must occur exactly once in raftctl/`file`, with `after`.

    The file's layout and comments do not matter; see `anchors.replacements`.

    `killers` run in order until one fails. Each is "scenario NAME" (those whose names contain NAME, or all),
    "story NAME", "simulation PROFILE", "unit MODULE" or "system MODULE".
    """

    name: str
    file: str
    before: str
    after: str
    killers: tuple[str, ...]
