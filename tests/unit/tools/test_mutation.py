"""The mutation runner. The real mutants and their anchors are checked by `tests/run mutation`."""

from __future__ import annotations

import ast

import pytest
from mutation.anchors import replacements
from mutation.mutant import Mutant
from mutation.mutants import MUTANTS
from mutation.suite import NoVerdict, Workspace, main

NO_VOTE = Mutant("no_quorum", "raft/quorum.py", "// 2 + 1", "// 2 + 100", ("scenario first_election",))


def test_mutant_names_are_unique():
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)


LAYOUTS = (
    'if ready and size > 1_000:\n    send(peer, f"{size} bytes left")\n',
    "if (\n    ready  # why\n    and size > 1000\n):\n\n    # why\n    send(\n        peer,\n"
    "        f'{size} bytes '\n        'left',\n    )\n",
)


@pytest.mark.parametrize("source", LAYOUTS)
@pytest.mark.parametrize(
    "before, after, expected",
    [
        ("if ready and", "if", "if size > 1000: send(peer, f'{size} bytes left')"),
        ('size > 1_000:\n    send(peer, f"{size} bytes left")', "size:\n    pass", "if ready and size: pass"),
        ('send(\n  peer,\n  f"{size} bytes left",\n)', "drop()", "if ready and size > 1000: drop()"),
    ],
)
def test_an_anchor_matches_in_any_layout(source, before, after, expected):
    (mutated,) = replacements(source, before, after)
    assert ast.dump(ast.parse(mutated)) == ast.dump(ast.parse(expected))


def test_an_anchor_matches_neither_comments_nor_code_with_another_meaning():
    source = "x = not (a or b)  # not a or b\nif x:\n    f()\ng()\n"
    assert replacements(source, "not a or b", "") == replacements(source, "f()\n    g()", "") == []
    assert len(replacements(source, "x", "y")) == 2


@pytest.mark.slow
def test_a_workspace_does_not_keep_the_previous_mutant(tmp_path):
    workspace = Workspace(tmp_path)
    same_size = NO_VOTE._replace(after=NO_VOTE.before + "  ")
    assert [workspace.killer_of(NO_VOTE), workspace.killer_of(same_size)] == ["scenario first_election", None]


@pytest.mark.slow
def test_a_mutant_that_survives_fails_the_suite(monkeypatch, capsys):
    harmless = NO_VOTE._replace(name="harmless", after=NO_VOTE.before + "  ")
    monkeypatch.setattr("mutation.suite.MUTANTS", (harmless,))
    assert main([]) == 1
    assert "SURVIVED harmless" in capsys.readouterr().out


@pytest.mark.slow
def test_a_test_that_reaches_its_time_limit_kills_no_mutant(tmp_path):
    hanging = NO_VOTE._replace(after="// 2 + __import__('time').sleep(600)", killers=("unit raft/core_flow",))
    with pytest.raises(NoVerdict, match="time limit"):
        Workspace(tmp_path, test_limit_s=1).killer_of(hanging)


def test_stale_anchors_are_listed_before_any_mutant_runs(monkeypatch, capsys):
    stale = NO_VOTE._replace(name="stale", before="no such text")
    moved = NO_VOTE._replace(name="moved", file="no/such/file.py")
    monkeypatch.setattr("mutation.suite.MUTANTS", (NO_VOTE, stale, moved))
    assert main([]) == 2
    assert [line.split(":")[0] for line in capsys.readouterr().out.splitlines()] == ["stale", "moved"]
