"""Prints what the hosts say during a deployment, and each thing only once.

A host runs several commands, which repeat each other's notes, and most warnings are the same on every host.
"""

from __future__ import annotations

from raftctl.cli import output

_WARNING = "warning: "


def show(host: str, text: str) -> None:
    output.line(output.escape(f"{host}: {text}" if host else text, keep="\\"))


class Transcript:
    """Any thread may call `say`, but only one for each host."""

    def __init__(self) -> None:
        self._said: set[tuple[str, str]] = set()
        self._warnings: dict[str, set[str]] = {}

    def say(self, host: str, text: str, subject: str = "") -> None:
        """Print a line, unless `host` has said it or spoken of `subject`. A warning is held back."""
        text = text.removeprefix("raftctl: ")  # from a packaged 2.0.0
        if text.startswith(_WARNING):
            self._warnings.setdefault(text.removeprefix(_WARNING).removeprefix(f"{host}: "), set()).add(host)
        elif (host, subject or text) not in self._said:
            self._said.add((host, subject or text))
            show(host, text)

    def begin_pass(self) -> None:
        """Forget what was said, because the same steps are about to run with other files."""
        self._said.clear()

    def show_warnings(self) -> None:
        for text, hosts in list(self._warnings.items()):
            show(", ".join(sorted(hosts)), _WARNING + text)
        self._warnings.clear()
