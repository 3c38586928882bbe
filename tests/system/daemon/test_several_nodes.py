"""Runs the example of several nodes in raftctl(1), with other ports and directories."""

import json
import re
import shlex
import subprocess

from support.live.cluster import PROGRAM, WAIT_TIMEOUT_S, free_ports, raftctl
from support.man_pages import example

PORT = re.compile(r"\b\d{4,5}\b")


def test_two_nodes_of_one_file_join_each_other(tmp_path):
    blocks = example("raftctl.1", '"raft-two"'), example("raftctl.1", "two.json start")
    printed = PORT.findall(blocks[0])
    ports = dict(zip(printed, map(str, free_ports(len(printed)))))
    text, session = (PORT.sub(lambda port: ports[port[0]], block) for block in blocks)
    config = json.loads(text)
    for number, node in enumerate(config["nodes"]):
        node["dataDir"] = f"data{number}"
    path = tmp_path / "two.json"
    path.write_text(json.dumps(config))
    (start, _), *steps = re.findall(r"^\$ raftctl ([^&\n]*).*\n([^$]*)", session, re.MULTILINE)
    daemon = subprocess.Popen([*PROGRAM, *shlex.split(start)], cwd=tmp_path)
    try:
        for command, output in steps:
            done = raftctl(*shlex.split(command), cwd=tmp_path)
            assert done.returncode == 0, done.stderr
            assert done.stdout.decode() == output or not output
    finally:
        daemon.terminate()
        daemon.wait(WAIT_TIMEOUT_S)
    for node in config["nodes"]:
        log = (tmp_path / node["logFile"]).read_text()
        assert " INFO " in log
        assert " ERROR " not in log
