"""Finds a piece of code in a module, whatever its line breaks, comments, quotes and optional punctuation.

The module is first rewritten in the one layout of `ast.unparse`. A match is a span that has the same words
and operators as the anchor, and that the anchor can replace without changing the syntax tree.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import itertools
import re
from collections.abc import Iterator

# Everything but white space, parentheses, commas, quotes, escapes and the prefix of an f-string.
_WORD = re.compile(r"""\d[\w.]*|(?!f["'])\w+|[^\w\s(),"'\\]""")
_COMMENT = re.compile(r"(?:^|\s)# .*")
_PUNCTUATION = re.compile(r" +|.", re.DOTALL)


def replacements(source: str, before: str, after: str) -> list[str]:
    """Return, for each occurrence of `before` in the module `source`, the module with `after` in its place.

    Both may be incomplete statements. Their line breaks must be between statements or inside their own
    brackets, and their lines must be indented as in the module.
    """
    module = _normalize(source)
    return [module[:start] + after + module[end:] for start, end in _occurrences(module, before)]


def _occurrences(module: str, anchor: str) -> Iterator[tuple[int, int]]:
    wanted = [_value(word) for word in _WORD.findall(_COMMENT.sub("", anchor))]
    words, spans = _split(module)
    for first in range(len(words)):
        after_last = first + len(wanted)
        if words[first] != wanted[0] or words[first:after_last] != wanted:
            continue
        # The anchor may include some of the punctuation around its words.
        starts = _boundaries(module, spans[first - 1][1] if first else 0, spans[first][0])
        limit = spans[after_last][0] if after_last < len(words) else len(module)
        ends = _boundaries(module, spans[after_last - 1][1], limit)
        # Prefer the exact text, and then the shortest span, which keeps the spaces around the anchor.
        candidates = sorted(
            itertools.product(starts, ends),
            key=lambda span: (module[slice(*span)] != anchor, span[1] - span[0]),
        )
        yield from itertools.islice((span for span in candidates if _fits(module, anchor, *span)), 1)


def _fits(module: str, anchor: str, start: int, end: int) -> bool:
    try:
        return _normalize(module[:start] + anchor + module[end:]) == module
    except SyntaxError:
        return False


def _boundaries(module: str, start: int, end: int) -> list[int]:
    return [start, *(match.end() for match in _PUNCTUATION.finditer(module, start, end))]


@functools.lru_cache(maxsize=1024)
def _normalize(source: str) -> str:
    return ast.unparse(ast.parse(source)) + "\n"


@functools.cache
def _split(module: str) -> tuple[list[str], list[tuple[int, int]]]:
    matches = list(_WORD.finditer(module))
    return [_value(match[0]) for match in matches], [match.span() for match in matches]


def _value(word: str) -> str:
    """Return a number in one notation, and any other word as it is."""
    if word[0].isdigit():
        with contextlib.suppress(ValueError):
            return repr(int(word, 0))
        with contextlib.suppress(ValueError):
            return repr(float(word))
    return word
