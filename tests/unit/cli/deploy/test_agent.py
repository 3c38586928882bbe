"""A host's end of a `deploy` session."""

from __future__ import annotations

import json
import subprocess
import sys

from support.paths import TOP

from raftctl.cli.deploy.messages import REPLIES, REQUESTS, Conclude

REFUSING_AGENT = """
import sys
from raftctl.cli.deploy import agent, host_steps
from raftctl.net.protocol import CommandError, ErrorCode

def refuse(request, say):
    raise CommandError(ErrorCode.TIMEOUT, "the cause", "the next step")

agent._LOCK = sys.argv[1]
host_steps.conclude = refuse
agent.serve()
"""


def test_a_refusal_by_the_daemon_reaches_the_operator_with_its_hint(tmp_path):
    result = subprocess.run(
        [sys.executable, "-c", REFUSING_AGENT, str(tmp_path / "lock")],
        input=json.dumps(REQUESTS.encode(Conclude(()))) + "\n",
        cwd=TOP,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    assert REPLIES.decode(json.loads(result.stdout.splitlines()[-1])).error == "the cause; the next step"
