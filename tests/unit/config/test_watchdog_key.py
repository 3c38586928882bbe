"""The key "watchdog"."""

import pytest
from support.samples.config_files import CLUSTER, SINGLE, write_config

from raftctl.config.loader import load
from raftctl.config.reloading import compare
from raftctl.util.errors import UsageError


def load_node(directory, content):
    return load(write_config(directory, content), environ={}, as_root=True).nodes[0]


@pytest.mark.parametrize(
    "keys, device",
    [
        ({"watchdog": False}, None),
        ({"watchdog": True, "takeover delay": "1631s"}, "/dev/watchdog"),
        ({"watchdog": "/dev/watchdog1"}, "/dev/watchdog1"),
        ({"watchdog": True, "priority": 0}, None),
    ],
)
def test_the_key_names_a_device_and_needs_a_restart(tmp_path, keys, device):
    node = load_node(tmp_path, {**SINGLE, **keys})
    assert node.watchdog == device
    assert ("watchdog" in compare(load_node(tmp_path, SINGLE), node)[1]) == bool(device)


@pytest.mark.parametrize(
    "content",
    [
        {**SINGLE, "watchdog": "true"},
        {**SINGLE, "watchdog": 1},
        {**SINGLE, "watchdog": True, "takeover delay": "1631001ms"},
        {**CLUSTER, "watchdog": True},
    ],
)
def test_unusable_settings_are_refused(tmp_path, content):
    with pytest.raises(UsageError, match='"watchdog"'):
        load_node(tmp_path, content)
