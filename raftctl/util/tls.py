"""Mutual TLS 1.3 between holders of the same secret (P8), on memory buffers instead of sockets.

Each side presents the first of its secrets and accepts exactly the certificates of its own secrets. There are
no certificate authorities, host names or validity dates, and no session resumption.

Import this module only if there is a secret: OpenSSL adds several MiB to a process, and some Pythons lack it.
"""

from __future__ import annotations

import functools
import ssl

from raftctl.util import linux
from raftctl.util.errors import KeyMismatch, ProtocolError
from raftctl.util.secret import Secret

if not ssl.HAS_TLSv1_3:
    raise ImportError(f"{ssl.OPENSSL_VERSION} does not support TLS 1.3")

# From openssl/x509_vfy.h. Without PARTIAL_CHAIN, OpenSSL considers only the first of several trusted
# certificates with the same subject. NO_CHECK_TIME keeps a wrong clock from locking a host out.
_PARTIAL_CHAIN = 0x80000
_NO_CHECK_TIME = 0x200000
# OpenSSL's codes for the alerts by which a peer rejects our certificate.
_REJECTION_ALERTS = ("TLSV1_ALERT_UNKNOWN_CA", "SSLV3_ALERT_BAD_CERTIFICATE", "TLSV1_ALERT_DECRYPT_ERROR")
# OpenSSL's codes for a configuration that leaves no protocol version, cipher or signature algorithm to use.
_POLICY_REASONS = (
    "NO_PROTOCOLS_AVAILABLE",
    "UNSUPPORTED_PROTOCOL",
    "NO_CIPHERS_AVAILABLE",
    "NO_SHARED_CIPHER",
    "NO_SUITABLE_GROUPS",
    "NO_SUITABLE_SIGNATURE_ALGORITHM",
    "NO_SHARED_SIGNATURE_ALGORITHMS",
)
# The most plaintext in one record (RFC 8446 §5.1).
_RECORD_SIZE = 16384
# Enough for both roles on each of seven nodes in one supervisor.
_CACHED_CONTEXTS = 16
_UNKNOWN_KEY = "wrong key: it presents a key that is not in this host's secret file"


class ForbiddenByPolicy(Exception):
    """This host's OpenSSL configuration rules out the handshake. The message is OpenSSL's reason."""


@functools.lru_cache(_CACHED_CONTEXTS)
def _context(secrets: tuple[Secret, ...], is_server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Every failover after a crash waits for a handshake. It took 3 ms with P-256, and 11 ms with the default.
    context.set_ecdh_curve("prime256v1")
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _PARTIAL_CHAIN | _NO_CHECK_TIME
    if is_server:
        context.num_tickets = 0
    # `ssl` loads a key only from a path. The secret file may have changed since it was validated, and the
    # supervisor must not block on a disk.
    with open(linux.memfd_create("raftctl-secret"), "wb", buffering=0) as file:
        file.write(secrets[0].pem)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    for secret in secrets:
        context.load_verify_locations(cadata=secret.certificate)
    return context


class TlsSession:
    """One side of a connection. Not thread-safe.

    `is_open` is True from the peer's authentication until the first error. `secrets` then holds the secret
    that each side presented.
    """

    def __init__(self, secrets: tuple[Secret, ...], *, is_server: bool) -> None:
        self._accepted = secrets
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl = _context(secrets, is_server).wrap_bio(self._incoming, self._outgoing, is_server)
        self.secrets: tuple[Secret, ...] = ()
        self.is_open = False
        self._handshake()

    def encrypt(self, data: bytes) -> bytes:
        """Return the bytes to send: any pending handshake messages or alerts, and then `data`.

        `data` must be empty unless the session `is_open`.
        """
        while data:
            data = data[self._ssl.write(data) :]
        return self._outgoing.read()

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """Process received bytes and return the plaintext of the records that they complete.

        Raises `KeyMismatch`, or `ProtocolError` for bytes that are malformed, altered or out of sequence.
        """
        self._incoming.write(data)
        records = []
        try:
            if not self.secrets:
                self._handshake()
            # OpenSSL reads one record at a time, so an empty buffer means that nothing is left to decrypt.
            while self.is_open and self._incoming.pending:
                records.append(self._ssl.read(_RECORD_SIZE))
                if not records[-1]:
                    self.is_open = False
                    raise ProtocolError("the peer ended the TLS session")
        except ssl.SSLWantReadError:
            pass  # the rest of the record has not arrived yet
        except ssl.SSLError as error:
            self.is_open = False
            raise _translate(error) from error
        return b"".join(records)

    def _handshake(self) -> None:
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return
        # OpenSSL would also accept any certificate that one of our keys has signed.
        certificate = self._ssl.getpeercert(binary_form=True)
        theirs = next((secret for secret in self._accepted if secret.certificate == certificate), None)
        if theirs is None:
            raise KeyMismatch(_UNKNOWN_KEY)
        self.secrets = (self._accepted[0], theirs)
        self.is_open = True


def _translate(error: ssl.SSLError) -> ProtocolError:
    if isinstance(error, ssl.SSLCertVerificationError):
        return KeyMismatch(_UNKNOWN_KEY)
    if error.reason in _REJECTION_ALERTS:
        return KeyMismatch("wrong key: its secret file lacks the key that this host presents")
    return ProtocolError(f"TLS error: {_describe(error)}")


def _describe(error: ssl.SSLError) -> str:
    return (error.reason or "unknown").lower().replace("_", " ")


def check_secrets(secrets: tuple[Secret, ...]) -> None:
    """Raise `ValueError` unless each of `secrets` can complete a handshake. Takes a few milliseconds.

    Raises `ForbiddenByPolicy` instead if the fault lies with the host.

    Only a handshake finds damage inside a private key. It also does OpenSSL's slow one-time initialization,
    which would otherwise delay the first RELEASE.
    """
    for position in range(len(secrets)):
        rotated = secrets[position:] + secrets[:position]
        try:
            client = TlsSession(rotated, is_server=False)
            server = TlsSession(rotated, is_server=True)
            for sender, receiver in ((client, server), (server, client), (client, server)):
                receiver.decrypt(sender.encrypt(b""))
        except (ssl.SSLError, ValueError, ProtocolError) as error:
            cause = error.__cause__ or error
            # An error that Python raises itself has no `reason`.
            if isinstance(cause, ssl.SSLError) and getattr(cause, "reason", None) in _POLICY_REASONS:
                raise ForbiddenByPolicy(_describe(cause)) from None
            raise ValueError("a private key or certificate is invalid, or they do not match") from None
