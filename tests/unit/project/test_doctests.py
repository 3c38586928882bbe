"""The examples in the package's docstrings are true."""

from __future__ import annotations

import doctest
import importlib

import pytest
from support.paths import TOP

MODULES = [
    ".".join(path.relative_to(TOP).with_suffix("").parts)
    for path in sorted((TOP / "raftctl").rglob("*.py"))
    if b"    >>> " in path.read_bytes()
]


@pytest.mark.parametrize("name", MODULES)
def test_examples_in_docstrings_give_the_results_shown(name):
    result = doctest.testmod(importlib.import_module(name), verbose=False)
    assert result.attempted and not result.failed
