"""`doctor` detects configuration changes that the node has not loaded."""

from __future__ import annotations

from types import SimpleNamespace

from support.keys import KEY_A, KEY_B, write_secret

from raftctl.config.loader import load
from raftctl.observe.metrics import Counters
from raftctl.server import doctor


def test_report_has_the_fingerprints_of_the_keys_in_use_rather_than_of_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(doctor, "check_host", lambda options, timeout_s: None)
    config = tmp_path / "c.json"
    config.write_text('{"address": "tcp://h1:8089", "dataDir": "d"}')
    write_secret(tmp_path / "secret", KEY_A)
    reporter = doctor.DoctorReporter(
        load(str(config), environ={}).nodes[0],
        Counters(),
        SimpleNamespace(round_trips=dict, status=dict, endpoints=dict),
    )
    write_secret(tmp_path / "secret", KEY_B, KEY_A)
    assert reporter.make(15).fingerprints == (KEY_A.fingerprint,)
    reporter.config = load(str(config), environ={}).nodes[0]
    assert reporter.make(15).fingerprints == (KEY_B.fingerprint, KEY_A.fingerprint)
