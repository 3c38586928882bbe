"""Takes commands and files from README.md and the tutorial, so that tests run what a new user would copy."""

import re
import textwrap

from support.paths import TOP

README = TOP / "README.md"
TUTORIAL = TOP / "man" / "raftctl-tutorial.7.md"
_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


class Section:
    """The text under the heading `title`, with its subsections. "raftctl" is only the introduction."""

    def __init__(self, title, path=README):
        pattern = rf"^(#+) {re.escape(title)}\n(.*?)(?=^(?:##|\1) |\Z)"
        self._text = re.search(pattern, path.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)[2]

    def blocks(self, language=None):
        """Return the code blocks in `language`, or all of them."""
        found = _BLOCK.findall(self._text)
        return [textwrap.dedent(text) for name, text in found if language in (name, None)]

    def block(self, language):
        """Return the first code block in `language`."""
        return self.blocks(language)[0]

    def code(self, start):
        """Return the first inline code that begins with `start`."""
        spans = re.findall("`([^`]+)`", _BLOCK.sub("", self._text))
        return next(text for text in spans if text.startswith(start))
