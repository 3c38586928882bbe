"""The file of killed units."""

import logging

from raftctl.storage.kill_log import KillLog

LOG = logging.getLogger("kills")


def test_kills_are_kept_until_they_are_cleared(tmp_path):
    KillLog(str(tmp_path)).append(["a.service", "b.service"], "it was late", LOG)
    kill_log = KillLog(str(tmp_path))
    kill_log.refresh()
    assert [each[1:] for each in kill_log.kills] == [
        ("a.service", "it was late"),
        ("b.service", "it was late"),
    ]
    for _ in range(2):
        kill_log.clear()
        assert not kill_log.kills and not list(tmp_path.iterdir())


def test_a_damaged_or_long_file_still_shows_the_latest_kill(tmp_path):
    (tmp_path / "killed").write_bytes(b"\xff\0" * 100_000 + b"1 a.service \x1b[2J\n7 b.service late\n8 c.ser")
    kill_log = KillLog(str(tmp_path))
    kill_log.refresh()
    assert kill_log.kills == ((7, "b.service", "late"),)


def test_a_failed_write_is_logged(tmp_path, caplog):
    KillLog(str(tmp_path / "absent")).append(["a.service"], "late", LOG)
    assert "cannot record the kill" in caplog.text
