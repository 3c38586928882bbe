"""Which deployments count as outdated."""

import pytest

from raftctl.cli.deploy.messages import SiteFile
from raftctl.cli.deploy.reverts import DeployedParts, digest_parts, find_reverted


def parse(text):
    """Each word after the operator's name is a part's name and its digest."""
    operator, *parts = text.split()
    return DeployedParts(operator, {part[0]: part[1:] for part in parts})


@pytest.mark.parametrize(
    ("history", "new", "reverted"),
    [
        ([], "bob x1", ""),
        (["ann x1", "ann x2 y1"], "ann x1", ""),
        (["ann x1", "ann x2 y1"], "bob x1", "xy"),
        (["bob x1 y1", "ann x2"], "bob x1 y1 z1", "xy"),
        (["bob x1", "ann x2", "ann x3"], "bob x2", "x"),
        (["bob x1", "ann x2"], "bob x2 y1", ""),
        (["bob x1", "ann x2"], "bob x3", ""),
        (["ann x1", "ann x2", "bob x2 y1"], "bob x1", ""),
        (["ann x1", "bob x2", "ann x2 y1"], "bob x1 y1", ""),
    ],
)
def test_only_a_return_to_what_another_operator_has_replaced_counts(history, new, reverted):
    assert "".join(find_reverted(list(map(parse, history)), parse(new))) == reverted


def test_the_parts_are_the_keys_however_spelled_and_the_files_but_the_secret():
    files = dict.fromkeys(("config.json", "secret", "a.sh"), SiteFile(b""))
    parts = digest_parts(files, {"log level": "debug"}, "secret")
    assert list(parts) == ["a.sh", '"logLevel"']
    assert parts == digest_parts(files, {"logLevel": "debug"}, "secret")
