"""The secret file: what is accepted, and the one line that explains an unusable file."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.keys import KEY_A, KEY_B, write_secret
from support.paths import TOP
from support.samples.config_files import SINGLE, write_config

from raftctl.config.secret_file import read_secrets
from raftctl.util.errors import UsageError

# In the DER of a P-256 key, the private scalar occupies these bytes.
SCALAR = range(36, 68)


@pytest.fixture
def read(tmp_path):
    def read(data):
        path = tmp_path / "secret"
        path.write_bytes(data)
        path.chmod(0o600)
        return read_secrets(str(path), for_client=False)

    return read


@pytest.fixture
def refusal(read, tmp_path, capfd):
    def refusal(data):
        """Return the error for a file that holds `data`, after checking that it is one line."""
        with pytest.raises(UsageError) as caught:
            read(data)
        message = str(caught.value)
        assert message.startswith(f"{tmp_path}/secret: ") and "\n" not in message
        assert not any(line.decode() in message for line in data.splitlines() if len(line) > 40)
        assert capfd.readouterr() == ("", "")
        return message

    return refusal


def test_keys_keep_their_order(read):
    assert read(KEY_B.pem + KEY_A.pem) == (KEY_B, KEY_A)


@pytest.mark.parametrize(
    "data",
    [
        pytest.param((KEY_A.pem + KEY_B.pem).replace(b"\n", b"\r\n"), id="CRLF"),
        pytest.param(b"\xef\xbb\xbf" + KEY_A.pem + KEY_B.pem, id="byte order mark"),
        pytest.param(KEY_A.pem.rstrip() + KEY_B.pem.rstrip(), id="no final newlines"),
        pytest.param(b"# old\n" + KEY_A.pem + b"\n# new\n" + KEY_B.pem, id="comments"),
        pytest.param((KEY_A.pem + KEY_B.pem).replace(b"\n", b" \n  "), id="indented"),
    ],
)
def test_what_an_editor_may_add_is_ignored(read, data):
    assert read(data) == (KEY_A, KEY_B)


def test_p8_secret_in_the_old_format_is_refused_with_the_fix(refusal):
    message = refusal(b"q0dTn3yJ0m1c6mXo5H0p8a7w2Zk4r9uVb1sLx3eYf6g=\n")
    assert "not a PEM key" in message and "raftctl keygen" in message


def test_p8_truncated_file_is_refused(refusal):
    for size in range(5, len(KEY_A.pem) - 1, 7):
        assert "damaged" in refusal(KEY_A.pem[:size])
        assert "damaged" in refusal(KEY_B.pem + KEY_A.pem[:size])


def with_changed_key(secret, position):
    key = bytearray(secret.private_key)
    key[position] ^= 1
    return secret._replace(private_key=bytes(key))


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(with_changed_key(KEY_A, 0).pem, id="changed key header"),
        pytest.param(with_changed_key(KEY_A, SCALAR[0]).pem, id="changed private scalar"),
        pytest.param(KEY_A.pem + with_changed_key(KEY_B, SCALAR[-1]).pem, id="changed second key"),
        pytest.param(KEY_A.pem.replace(b"MIGH", b"MI*H"), id="invalid character"),
        pytest.param(KEY_A.pem.replace(b"MIGH", b"MIG"), id="missing character"),
        pytest.param(KEY_A._replace(certificate=KEY_B.certificate).pem, id="certificate of another key"),
        pytest.param(KEY_A._replace(certificate=b"junk").pem, id="invalid certificate"),
        pytest.param(KEY_A.pem.partition(b"-----BEGIN CERT")[0], id="no certificate"),
        pytest.param(KEY_A.pem.partition(b"END PRIVATE KEY-----")[2], id="no key"),
        pytest.param(KEY_A.pem.replace(b"PRIVATE", b"ENCRYPTED PRIVATE"), id="encrypted key"),
        pytest.param(
            KEY_A.pem.replace(b"KEY-----\nM", b"KEY-----\nProc-Type: 4,ENCRYPTED\n\nM"),
            id="encrypted key in the traditional format",
        ),
    ],
)
def test_p8_damaged_file_is_refused(refusal, data):
    assert "damaged" in refusal(data)


@pytest.mark.slow
@pytest.mark.parametrize("sabotage", ["sys.modules['_ssl'] = None", "import ssl; ssl.HAS_TLSv1_3 = False"])
def test_python_without_tls_gets_one_line(tmp_path, sabotage):
    write_secret(tmp_path / "secret")
    code = f"import sys; {sabotage}; from raftctl.cli.main import main; sys.exit(main(sys.argv[1:]))"
    done = subprocess.run(
        [sys.executable, "-c", code, "-c", write_config(tmp_path, SINGLE), "start"],
        cwd=TOP,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (2, "")
    (line,) = done.stderr.splitlines()
    assert "cannot use TLS" in line


@pytest.mark.slow
@pytest.mark.parametrize("command", ["check-config", "start"])
@pytest.mark.parametrize("policy", ["MaxProtocol = TLSv1.2", "SignatureAlgorithms = ECDSA+SHA384"])
def test_crypto_policy_is_not_blamed_on_the_secret(tmp_path, policy, command):
    write_secret(tmp_path / "secret")
    settings = tmp_path / "openssl.cnf"
    settings.write_text(f"openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\n{policy}\n")
    done = subprocess.run(
        [sys.executable, "raftctl.py", "-c", write_config(tmp_path, SINGLE), command],
        cwd=TOP,
        env={**os.environ, "OPENSSL_CONF": str(settings)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert "OpenSSL configuration" in line and "damaged" not in line
