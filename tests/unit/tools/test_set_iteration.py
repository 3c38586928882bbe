"""The detector that test_structure.py uses to find iteration over sets."""

import ast

import pytest
from support.set_iteration import find_set_iteration


@pytest.mark.parametrize(
    "source",
    [
        "for x in {1, 2}: pass",
        "for x in set(names): pass",
        "voters = set(names)\nfor x in voters: pass",
        "def f(voters: FrozenSet[str]):\n    return [x for x in voters]",
        "def f(voters: 'Optional[Set[str]]'):\n    return list(voters)",
        "class C:\n    def __init__(self):\n        self.seen = set()\n"
        "    def f(self):\n        return tuple(self.seen)",
        "class C:\n    seen: Set[str]\n    def f(self):\n        return self.seen.pop()",
        "for x in a.keys() - b.keys(): pass",
        "first = set(a)\nsecond = first | b\nprint(*second)",
        "next(iter(set(a).union(b)))",
        "names = frozenset(a)\n', '.join(names)",
        "{x: 1 for x in frozenset(a)}",
        "sorted(list(set(a)))",
    ],
)
def test_set_iteration_is_detected(source):
    assert find_set_iteration(ast.parse(source)) != []


@pytest.mark.parametrize(
    "source",
    [
        "for x in sorted({1, 2}): pass",
        "for x in [1, 2]: pass",
        "voters = set(names)\nsize = len(voters)\nfine = 'n1' in voters",
        "voters = set(names)\nmost = max(acked[x] for x in voters)",
        "voters = set(names)\nvoters = sorted(voters)\nfor x in voters: pass",
        "any(x.up for x in {1, 2})",
        "for x in dict.keys(): pass",
        "def f(voters: Tuple[str, ...]):\n    return list(voters)",
        "more = {x for x in set(a)}",
        "items = []\nitems.pop()",
    ],
)
def test_order_independent_code_is_accepted(source):
    assert find_set_iteration(ast.parse(source)) == []
