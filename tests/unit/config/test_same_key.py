"""The key "same"."""

from __future__ import annotations

import pytest
from support.keys import write_secret
from support.samples.config_files import write_config

from raftctl.config.loader import load
from raftctl.util.errors import UsageError


def load_same(directory, value, *, has_secret=True, **keys):
    if has_secret:
        write_secret(directory / "secret")
    content = {"address": "tcp://localhost:8089", "dataDir": "data", "same": value, **keys}
    return load(write_config(directory, content), environ={}).nodes[0].same


def test_order_and_spelling_of_the_entries_do_not_matter(tmp_path):
    assert load_same(tmp_path, ["!/etc/b/", "/etc//b/./", "/etc/a"]) == ("/etc/a", "/etc/b", "!/etc/b")
    assert load_same(tmp_path, "/etc/a") == ("/etc/a",)


@pytest.mark.parametrize(
    "value",
    [
        [],
        1,
        "",
        "!",
        "etc",
        "/",
        "/etc/../a",
        "/etc/*.conf",
        "!ssl",
        "/$HOME",
        "/a\n",
        "/\ud800",
        "/" + "a" * 200,
    ],
)
def test_wrong_entry_is_refused_in_one_line(tmp_path, value):
    with pytest.raises(UsageError) as caught:
        load_same(tmp_path, value)
    assert "\n" not in str(caught.value)


def test_server_needs_a_secret_and_a_witness_ignores_the_key(tmp_path):
    with pytest.raises(UsageError, match="needs a secret"):
        load_same(tmp_path, "/etc/a", has_secret=False)
    assert load_same(tmp_path, "/etc/a", has_secret=False, priority=0) == ()
