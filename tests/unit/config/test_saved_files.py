"""A configuration, a secret or a backup as editors, PowerShell and compressors save it."""

import bz2
import gzip
import json
import lzma
from pathlib import Path

import pytest
from support.fakes.daemon import FakeDaemon
from support.keys import KEY_A, KEY_B
from support.samples.config_files import write_config

from raftctl.cli.main import main
from raftctl.config import locate
from raftctl.config.loader import load, read_service_name
from raftctl.config.secret_file import read_secrets
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import USAGE

TEXT = '// Köln\n{"address": "localhost:9000", "name": "köln", "serviceName": "ha",\n "dataDir": "data"}\n'
FORMS = pytest.mark.parametrize(
    ("mark", "encoding", "newline"),
    [
        ("\ufeff", "utf-8", "\n"),
        ("\ufeff", "utf-16-le", "\r\n"),
        ("\ufeff", "utf-16-be", "\n"),
        ("", "utf-16-le", "\n"),
        ("", "utf-8", "\r"),
    ],
)


def save(path, text, mark, encoding, newline):
    path.write_bytes((mark + text).replace("\n", newline).encode(encoding))
    path.chmod(0o600)
    return str(path)


@FORMS
def test_every_reader_of_the_configuration_gets_the_clean_result(tmp_path, mark, encoding, newline):
    clean = load(save(tmp_path / "c.json", TEXT, "", "utf-8", "\n"), environ={})
    path = save(tmp_path / "c.json", TEXT, mark, encoding, newline)
    assert load(path, environ={}) == clean and clean.nodes[0].name == "köln"
    assert locate.locate(path, {}).data_dirs == (str(tmp_path / "data"),)
    assert read_service_name(path, {}) == "ha"


@FORMS
def test_state_finds_the_daemon(tmp_path, capfd, mark, encoding, newline):
    with FakeDaemon(state={"state": "LEADER"}) as daemon:
        path = Path(daemon.config(tmp_path, with_socket=True))
        save(path, f"// comment\n{path.read_text()}", mark, encoding, newline)
        assert main(["-c", str(path), "state"]) == 0
    assert capfd.readouterr() == ('{ "state": "LEADER" }\n', "")


@FORMS
def test_secret_has_the_same_keys(tmp_path, mark, encoding, newline):
    path = save(tmp_path / "secret", (KEY_A.pem + KEY_B.pem).decode(), mark, encoding, newline)
    assert read_secrets(path, for_client=False) == (KEY_A, KEY_B)


def test_comment_in_a_secret_may_have_dashes(tmp_path):
    path = save(tmp_path / "secret", f"# -------- 2027\n{KEY_A.pem.decode()}# -----\n", "", "utf-8", "\n")
    assert read_secrets(path, for_client=False) == (KEY_A,)


def test_hosts_that_differ_in_a_hyphen_have_their_own_priorities(tmp_path):
    priorities = {"web-11": 150, "web1-1": 50}
    for host, priority in priorities.items():
        keys = {"address": host, "clusterNodes": [*priorities], "priorities": priorities, "insecure": True}
        assert load(write_config(tmp_path, keys), environ={}).nodes[0].priority == priority
    with pytest.raises(UsageError, match="exactly one host"):
        load(write_config(tmp_path, {**keys, "priorities": {"web-11": 1, "WEB-11": 2}}), environ={})


@pytest.mark.parametrize("command", ["inspect", "restore"])
@pytest.mark.parametrize(
    ("convert", "cause"),
    [
        (gzip.compress, '"gzip -dc"'),
        (bz2.compress, '"bzip2 -dc"'),
        (lzma.compress, '"xz -dc"'),
        (lambda data: f"\ufeff{data}".encode("utf-16-le"), "UTF-16"),
    ],
)
def test_converted_backup_is_named_as_such(tmp_path, capfd, command, convert, cause):
    path = tmp_path / "backup"
    path.write_bytes(convert(json.dumps([*range(100)]).encode()))
    assert main([command, str(path)]) == USAGE
    assert cause in capfd.readouterr().err
