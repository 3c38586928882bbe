"""Trace lines of the form `[ms] node cause -> effect`. Times are rounded down."""

from __future__ import annotations

MS = 1_000_000


class Trace:
    """Collects trace lines until `take` is called. Muted during setup."""

    def __init__(self) -> None:
        self.origin_ns = 0
        self.muted = False
        self._lines: list[str] = []

    def note(self, true_ns: int, node: str, cause: str, effect: str) -> None:
        self.add(f"[{(true_ns - self.origin_ns) // MS:4d}] {node} {cause} -> {effect}")

    def add(self, line: str) -> None:
        if not self.muted:
            self._lines.append(line)

    def take(self) -> list[str]:
        lines = self._lines
        self._lines = []
        return lines
