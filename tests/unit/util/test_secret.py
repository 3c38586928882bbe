"""The PEM format of secrets, and their fingerprints."""

from __future__ import annotations

import pytest
from support.keys import KEY_A, KEY_B

from raftctl.util.secret import describe_keys, parse_secrets


def blocks(secret):
    """Return the PEM blocks of the private key and of the certificate."""
    start = secret.pem.index(b"-----BEGIN CERTIFICATE")
    return secret.pem[:start], secret.pem[start:]


PRIVATE_A, CERTIFICATE_A = blocks(KEY_A)
PRIVATE_B, CERTIFICATE_B = blocks(KEY_B)


@pytest.mark.parametrize(
    "data",
    [
        KEY_A.pem + KEY_B.pem,
        CERTIFICATE_A + PRIVATE_A + CERTIFICATE_B + PRIVATE_B,
        PRIVATE_A + PRIVATE_B + CERTIFICATE_A + CERTIFICATE_B,
        b"# old\n" + KEY_A.pem + b"\n# new \xff\n" + KEY_B.pem,
        (KEY_A.pem + KEY_B.pem).replace(b"\n", b"\r\n"),
        KEY_A.pem.rstrip() + KEY_B.pem.rstrip(),
    ],
    ids=["plain", "certificates first", "grouped", "comments", "CRLF", "no final newlines"],
)
def test_secrets_are_parsed_in_order(data):
    assert parse_secrets(data) == (KEY_A, KEY_B)


@pytest.mark.parametrize("data", [b"", b"\n", b"0123456789abcdef" * 4])
def test_data_without_pem_blocks_holds_no_secrets(data):
    assert parse_secrets(data) == ()


@pytest.mark.parametrize(
    "data",
    [
        PRIVATE_A,
        CERTIFICATE_A,
        KEY_A.pem + CERTIFICATE_B,
        KEY_A.pem.replace(b"PRIVATE KEY", b"ENCRYPTED PRIVATE KEY"),
        KEY_A.pem.replace(b"END PRIVATE KEY", b"END CERTIFICATE"),
        KEY_A.pem.replace(b"MIGH", b"MI*H"),
        KEY_A.pem.replace(b"MIGH", b"MIG"),
    ],
    ids=[
        "key only",
        "certificate only",
        "extra certificate",
        "encrypted",
        "wrong end",
        "not base64",
        "short",
    ],
)
def test_malformed_data_is_rejected_without_quoting_it(data):
    with pytest.raises(ValueError) as caught:
        parse_secrets(data)
    assert PRIVATE_A.splitlines()[2].decode() not in str(caught.value)


def test_truncated_second_secret_is_not_ignored():
    for size in range(len(b"-----"), len(KEY_B.pem.rstrip())):
        with pytest.raises(ValueError):
            parse_secrets(KEY_A.pem + KEY_B.pem[:size])


def test_pem_lines_have_at_most_64_characters():
    assert max(map(len, KEY_A.pem.splitlines())) == 64


def test_fingerprint_is_the_start_of_what_openssl_prints():
    assert KEY_A.fingerprint == "E2:46:57:9C:5A:5B:84:E1"


def test_p8_formatting_a_secret_shows_only_its_fingerprint():
    assert {repr(KEY_A), str(KEY_A), f"{KEY_A}"} == {f"<Secret {KEY_A.fingerprint}>"}


def test_description_distinguishes_the_presented_key():
    assert describe_keys(["AA"]) == "key AA"
    assert describe_keys(["AA", "BB"]) == "key AA (also accepts BB)"
