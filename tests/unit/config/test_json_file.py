"""Comments in the configuration file."""

import pytest

from raftctl.config.json_file import read_object
from raftctl.config.locate import locate
from raftctl.util.strict_json import parse_object


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('// first\n{"a": 1} // last', 1),
        ('{"a": // "quoted", it\'s /* # \\\r\n 1}', 1),
        ('{"a": "tcp://h1:8089"}// tcp://h2:8089', "tcp://h1:8089"),
        (r'{"a": "\"//"} // "', '"//'),
        (r'{"a": "\\"} // "', "\\"),
        ('{"a": 1 // \u2028, "b": 2\n}', 1),
    ],
)
def test_comment_runs_from_two_slashes_outside_a_string_to_the_end_of_the_line(tmp_path, text, value):
    path = tmp_path / "config.json"
    path.write_bytes(text.encode())
    assert read_object(str(path)) == {"a": value}


def test_clients_locate_a_node_whose_file_has_comments(tmp_path):
    path = tmp_path / "config.json"
    path.write_text('{"address": "tcp://h1:8089", // "dataDir": "old",\n "dataDir": "new"}')
    assert locate(str(path), {}).data_dirs == (str(tmp_path / "new"),)


def test_protocol_messages_have_no_comments():
    with pytest.raises(ValueError, match="Extra data"):
        parse_object(b'{"action": "state"} // comment')
