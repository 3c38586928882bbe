"""How `deploy` reads the commands that it runs on a host."""

import sys

import pytest
from support.paths import TOP

from raftctl.cli import output
from raftctl.cli.deploy import host_steps
from raftctl.util.errors import RaftctlError

COMMAND = f"""
import sys
sys.path.insert(0, {str(TOP)!r})
from raftctl.cli import main, output
from raftctl.util.errors import RaftctlError

def run(arguments):
    output.line("wrote a file", output.BY_HAND)
    output.report("next, run: this", output.BY_HAND)
    output.line("enabled {{a result}}")
    output.report("wrote /a/warning")
    raise RaftctlError("it failed; twice", hint="fix it")

main.run = run
sys.exit(main.main([]))
"""


def run(hidden):
    said = []
    with pytest.raises(RaftctlError) as caught:
        host_steps._run([sys.executable, "-S", "-c", COMMAND], said.append, hidden)
    return said, str(caught.value)


def test_topics_and_fields_decide_what_is_shown_whatever_the_words(monkeypatch):
    monkeypatch.setenv(output.DEPLOY_VARIABLE, "1")
    said, error = run([output.BY_HAND])
    assert said == ["enabled {a result}", "wrote /a/warning", "it failed; twice; fix it"]
    assert error == "it failed; twice"


def test_the_text_of_a_program_without_topics_is_passed_on():
    said, error = run([output.BY_HAND])
    assert said[:2] == ["wrote a file", "raftctl: next, run: this"]
    assert error == said[-1] == "raftctl: it failed; twice; fix it"
