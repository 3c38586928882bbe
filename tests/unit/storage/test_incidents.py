"""The files of killed units and failed starts."""

import logging

from raftctl.storage.incidents import FailedStart, Incidents

LOG = logging.getLogger("kills")


def test_kills_are_kept_until_they_are_cleared(tmp_path):
    Incidents(str(tmp_path)).append_kills(["a.service", "b.service"], "it was late", LOG)
    incidents = Incidents(str(tmp_path))
    incidents.refresh()
    assert [each[1:] for each in incidents.kills] == [
        ("a.service", "it was late"),
        ("b.service", "it was late"),
    ]
    for _ in range(2):
        incidents.clear()
        assert not incidents.kills and not list(tmp_path.iterdir())


def test_a_damaged_or_long_file_still_shows_the_latest_kill(tmp_path):
    (tmp_path / "killed").write_bytes(b"\xff\0" * 100_000 + b"1 a.service \x1b[2J\n7 b.service late\n8 c.ser")
    incidents = Incidents(str(tmp_path))
    incidents.refresh()
    assert incidents.kills == ((7, "b.service", "late"),)


def test_failed_starts_keep_their_text_until_they_are_cleared(tmp_path):
    starts = (
        FailedStart(7, "a.service", 'it "failed"', ("\u00e9\n8 b.service []",)),
        FailedStart(9, "hooks", "no"),
    )
    Incidents(str(tmp_path)).save_failed_starts(starts)
    with open(tmp_path / "failed-starts", "a") as file:
        file.write('1 c []\n2 d [3]\n3 e {\n4 f "g"\n5 h ' + "[" * 9999 + "\n")
    incidents = Incidents(str(tmp_path))
    incidents.refresh()
    assert incidents.failed_starts == starts
    incidents.clear()
    assert not incidents.failed_starts and not list(tmp_path.iterdir())


def test_a_failed_write_is_logged(tmp_path, caplog):
    Incidents(str(tmp_path / "absent")).append_kills(["a.service"], "late", LOG)
    assert "cannot record the kill" in caplog.text
