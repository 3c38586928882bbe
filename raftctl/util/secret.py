"""A cluster secret (a private key and its self-signed certificate), and its PEM format (RFC 7468)."""

from __future__ import annotations

import binascii
import re
from collections.abc import Sequence
from typing import NamedTuple

_KEY = b"PRIVATE KEY"
_CERTIFICATE = b"CERTIFICATE"
_BLOCK = rb"-----BEGIN (PRIVATE KEY|CERTIFICATE)-----([A-Za-z0-9+/=\s]+)-----END \1-----"
_BYTES_PER_LINE = 48
_FINGERPRINT_BYTES = 8


class Secret(NamedTuple):
    """A PKCS #8 private key and its X.509 certificate, both in DER."""

    private_key: bytes
    certificate: bytes

    def __repr__(self) -> str:
        # Keeps the private key out of tracebacks and logs.
        return f"<Secret {self.fingerprint}>"

    @property
    def fingerprint(self) -> str:
        """The first bytes of what `openssl x509 -fingerprint -sha256` prints. For display only."""
        import hashlib  # deferred, because it loads OpenSSL

        return hashlib.sha256(self.certificate).digest()[:_FINGERPRINT_BYTES].hex(":").upper()

    @property
    def pem(self) -> bytes:
        return _encode_block(_KEY, self.private_key) + _encode_block(_CERTIFICATE, self.certificate)


def _encode_block(label: bytes, der: bytes) -> bytes:
    lines = (
        binascii.b2a_base64(der[start : start + _BYTES_PER_LINE])
        for start in range(0, len(der), _BYTES_PER_LINE)
    )
    return b"-----BEGIN %s-----\n%s-----END %s-----\n" % (label, b"".join(lines), label)


def parse_secrets(data: bytes) -> tuple[Secret, ...]:
    """Pair each private key in `data` with the certificate of the same rank; () if there are no PEM blocks.

    Text between the blocks is ignored. Raises `ValueError`, whose message never quotes `data`.
    """
    if b"-----" in re.sub(rb"(?m)^[ \t]*#.*", b"", re.sub(_BLOCK, b"", data)):
        raise ValueError("a PEM block is incomplete, or is neither a PRIVATE KEY nor a CERTIFICATE")
    blocks: dict[bytes, list[bytes]] = {_KEY: [], _CERTIFICATE: []}
    for label, text in re.findall(_BLOCK, data):
        try:
            blocks[label].append(binascii.a2b_base64(text))
        except binascii.Error:
            raise ValueError(f"a {label.decode()} block is not valid base64") from None
    if len(blocks[_KEY]) != len(blocks[_CERTIFICATE]):
        raise ValueError("each private key needs one certificate")
    return tuple(map(Secret, blocks[_KEY], blocks[_CERTIFICATE]))


def describe_keys(fingerprints: Sequence[str]) -> str:
    """Say which key a node presents, and which others it accepts, given their fingerprints in order."""
    presented, *others = fingerprints
    return f"key {presented} (also accepts {' and '.join(others)})" if others else f"key {presented}"
