"""The `alert` command of a real daemon."""

from __future__ import annotations

import json

from support.live.cluster import Cluster, wait_for

# Like mail(1), it delivers in the background, and may print something after the command has exited.
DELIVER = (
    "report=$(cat); { while kill -0 $$; do sleep 0.05; done; echo delivering; "
    """printf '%s\\n' "$RAFTCTL_SEVERITY" "$RAFTCTL_SUMMARY" "$report" > "$0.new" && mv "$0.new" "$0"; } &"""
)


def test_new_leader_sends_an_alert_that_is_delivered_in_the_background(tmp_path):
    mailbox = tmp_path / "hunter2"
    with Cluster(tmp_path, 1, name="h1", alert=["sh", "-c", DELIVER, str(mailbox)]) as cluster:
        host = cluster.start().leader()
        wait_for(mailbox.exists, lambda: f"an alert; the log has:\n{host.log_text()}")
        severity, summary, first_line, *rest = mailbox.read_text().splitlines()
        assert (severity, summary) == ("ok", first_line)
        assert summary.startswith("h1 is now the leader") and any("h1 leads" in line for line in rest)
        replies = [host.request(action) for action in ("status", "history")]
        assert all(replies) and "hunter2" not in json.dumps(replies)
