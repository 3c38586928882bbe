"""Mutual TLS accepts exactly the certificates of its own secrets, and protects the stream (P8)."""

from __future__ import annotations

import contextlib
import ssl

import pytest
from support.keys import KEY_A, KEY_B, KEY_C, write_secret

from raftctl.util.errors import KeyMismatch, ProtocolError
from raftctl.util.secret import Secret
from raftctl.util.tls import ForbiddenByPolicy, TlsSession, check_secrets


def with_certificate(secret, pem):
    return secret._replace(certificate=ssl.PEM_cert_to_DER_cert(pem))


# Valid in 1990.
EXPIRED = with_certificate(
    KEY_A,
    """\
-----BEGIN CERTIFICATE-----
MIIBHTCBxQIUBDUf5MxeODURdYWxU9k4rHvRkeAwCgYIKoZIzj0EAwIwEjEQMA4G
A1UEAwwHZXhwaXJlZDAeFw05MDAxMDEwMDAwMDBaFw05MTAxMDEwMDAwMDBaMBIx
EDAOBgNVBAMMB2V4cGlyZWQwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAS3Ud9Y
tXONEN1dxMnQNKPOyHHPVQ7wPqvQ27mcLQlDFL4nZU4o1d3ROIAyn9DFpj4J2v58
JAs3Wv6wKRKqnDFlMAoGCCqGSM49BAMCA0cAMEQCIDjrsUvNovtaMoMo0i+zMknH
Q3O0bQ9KIIoQKGFYz6IVAiAUHlK/ycHPeH7TaUTNNhJoEBfNBr4xq4OdKqFdgUPE
qQ==
-----END CERTIFICATE-----
""",
)
# Valid in 2900.
NOT_YET_VALID = with_certificate(
    KEY_B,
    """\
-----BEGIN CERTIFICATE-----
MIIBIDCBxwIUHYgZtZ4Dw994S+IEMUSUaRZ2E+wwCgYIKoZIzj0EAwIwETEPMA0G
A1UEAwwGZnV0dXJlMCIYDzI5MDAwMTAxMDAwMDAwWhgPMjkwMTAxMDEwMDAwMDBa
MBExDzANBgNVBAMMBmZ1dHVyZTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABB93
RamtHJKE/rJ2mBtleTF763wf2vdWS+CVG3Sa4i0r8QW2hgLvVm8hFmBCSGNb8qyv
aNHV2GspxC6oMJ2J9qUwCgYIKoZIzj0EAwIDSAAwRQIgetVT9ksgt0YkxTyVno9B
t0M+jIUkmaA5LUZHNukL7C0CIQCqNTykWYN+XLuASE9JOaKZ11Ti7NTkEvlElWGS
W951FQ==
-----END CERTIFICATE-----
""",
)
# Self-signed, with the subject of KEY_A but another key.
SAME_SUBJECT = with_certificate(
    KEY_B,
    """\
-----BEGIN CERTIFICATE-----
MIIBQzCB6QIUCZPdgtPbTU5hhCcwuXh0+kjg0vwwCgYIKoZIzj0EAwIwIzEhMB8G
A1UEAwwYcmFmdGN0bC1jMGIyN2Q4NjkwNzk2YzA2MCAXDTI2MTIyNjEyNDMxOFoY
DzIxMjYxMjAyMTI0MzE4WjAjMSEwHwYDVQQDDBhyYWZ0Y3RsLWMwYjI3ZDg2OTA3
OTZjMDYwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAQfd0WprRyShP6ydpgbZXkx
e+t8H9r3VkvglRt0muItK/EFtoYC71ZvIRZgQkhjW/Ksr2jR1dhrKcQuqDCdifal
MAoGCCqGSM49BAMCA0kAMEYCIQDaRRUXVIBrN5F+2Q7mTMvYp7eX/kxRGbLTUi7c
/m4uiwIhALlTOjWqZuaTZEf9CjIucJGEUEt47Aw9vsFeOsVDPQ3K
-----END CERTIFICATE-----
""",
)
# `openssl verify` accepts this one, with KEY_A as the certificate authority.
SIGNED_BY_A = with_certificate(
    KEY_C,
    """\
-----BEGIN CERTIFICATE-----
MIIBMDCB1wIUXwCDjHdH5FBITsO1AdA9H/5EEGMwCgYIKoZIzj0EAwIwIzEhMB8G
A1UEAwwYcmFmdGN0bC1jMGIyN2Q4NjkwNzk2YzA2MCAXDTI2MTIyNjEyNDMxOVoY
DzIxMjYxMjAyMTI0MzE5WjARMQ8wDQYDVQQDDAZzaWduZWQwWTATBgcqhkjOPQIB
BggqhkjOPQMBBwNCAAR1+DcjHHh6ABY8LgRG0Z7TlNzJKRyifECVZ1lRj/Lf6na7
UDm3etiaxtnAvSVrPs3lBheRo4t1Dt+SfrrSt2kfMAoGCCqGSM49BAMCA0gAMEUC
IQD4zTLFXgVPA+faabRA0R+nziQMF9radUhDx2yh3Y2dOwIgROM0bUglhfarBuoT
czfRmFxDEaejLnsoSFYjfzvOCAA=
-----END CERTIFICATE-----
""",
)

on_both_sides = pytest.mark.parametrize("is_server", [True, False], ids=["server", "client"])


def shake(one, other):
    """Exchange handshake messages until both sides are done. Raises the first error."""
    for sender, receiver in [(one, other), (other, one)] * 3:
        assert receiver.decrypt(sender.encrypt(b"")) == b""


def connected(client_secrets=(KEY_A,), server_secrets=(KEY_A,)):
    client = TlsSession(client_secrets, is_server=False)
    server = TlsSession(server_secrets, is_server=True)
    shake(client, server)
    assert client.is_open and server.is_open
    return client, server


class Foreign:
    """A peer with its own `context`, and the interface of a `TlsSession` during the handshake."""

    def __init__(self, context, session=None):
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self.ssl = context.wrap_bio(self._incoming, self._outgoing, is_server, session=session)
        self.decrypt(b"")

    def encrypt(self, data):
        return self._outgoing.read()

    def decrypt(self, data):
        self._incoming.write(data)
        # Reading also runs the handshake and collects session tickets. Only our side's verdict matters.
        with contextlib.suppress(ssl.SSLError):
            return self.ssl.read()
        return b""


@pytest.fixture
def foreign_context(tmp_path):
    """Return a function that creates a context which presents `secret`, if any, and verifies nothing."""

    def create(secret, *, is_server=False):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if secret:
            write_secret(tmp_path / "secret", secret)
            context.load_cert_chain(tmp_path / "secret")
        return context

    return create


# --- authentication


def test_each_side_presents_its_first_secret_and_accepts_any():
    client, server = connected((KEY_A, KEY_B), (KEY_B, KEY_A))
    assert (client.secrets, server.secrets) == ((KEY_A, KEY_B), (KEY_B, KEY_A))
    assert connected((KEY_A, KEY_B), (KEY_A, KEY_C))[0].secrets == (KEY_A, KEY_A)


@pytest.mark.parametrize("secret", [EXPIRED, NOT_YET_VALID], ids=["expired", "not yet valid"])
def test_validity_dates_are_ignored(secret):
    connected((secret,), (secret,))


@pytest.mark.parametrize("client", [(KEY_A, SAME_SUBJECT), (SAME_SUBJECT, KEY_A)])
@pytest.mark.parametrize("server", [(KEY_A, SAME_SUBJECT), (SAME_SUBJECT, KEY_A)])
def test_two_keys_with_the_same_subject_are_told_apart(client, server):
    assert connected(client, server)[0].secrets == (client[0], server[0])


@on_both_sides
@pytest.mark.parametrize("theirs", [KEY_B, SAME_SUBJECT], ids=["other subject", "same subject"])
def test_p8_unknown_key_is_a_mismatch_on_both_sides(is_server, theirs):
    ours = TlsSession((KEY_A,), is_server=is_server)
    other = TlsSession((theirs, KEY_A), is_server=not is_server)
    with pytest.raises(KeyMismatch):
        shake(ours, other)
    with pytest.raises(KeyMismatch):
        other.decrypt(ours.encrypt(b""))
    assert not ours.is_open and not other.is_open and ours.secrets == ()


@on_both_sides
def test_p8_certificate_that_our_key_has_only_signed_is_rejected(foreign_context, is_server):
    ours = TlsSession((KEY_A,), is_server=is_server)
    with pytest.raises(KeyMismatch):
        shake(ours, Foreign(foreign_context(SIGNED_BY_A, is_server=not is_server)))
    assert not ours.is_open


def test_p8_client_without_a_certificate_is_rejected(foreign_context):
    server = TlsSession((KEY_A,), is_server=True)
    with pytest.raises(ProtocolError):
        shake(Foreign(foreign_context(None)), server)
    assert not server.is_open


@on_both_sides
def test_p8_tls_1_2_is_rejected_even_with_the_right_key(foreign_context, is_server):
    context = foreign_context(KEY_A, is_server=not is_server)
    ours = TlsSession((KEY_A,), is_server=is_server)
    shake(ours, Foreign(context))
    assert ours.is_open
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ProtocolError):
        shake(TlsSession((KEY_A,), is_server=is_server), Foreign(context))


def test_p8_sessions_cannot_be_resumed(foreign_context):
    """A resumed session would skip the certificates."""
    context = foreign_context(KEY_A)
    first = Foreign(context)
    shake(first, TlsSession((KEY_A,), is_server=True))
    assert not first.ssl.session.has_ticket
    second = Foreign(context, first.ssl.session)
    shake(second, TlsSession((KEY_A,), is_server=True))
    assert not second.ssl.session_reused


# --- the stream


def test_records_can_be_split_at_any_byte():
    size = len(connected()[0].encrypt(b"size"))
    client, server = connected()
    for cut in range(2 * size + 1):
        data = client.encrypt(b"one,") + client.encrypt(b"two.")
        assert server.decrypt(data[:cut]) == b"one,two."[: 4 * (cut // size)]
        assert server.decrypt(memoryview(data)[cut:]) == b"one,two."[4 * (cut // size) :]


def test_data_in_the_same_read_as_the_end_of_the_handshake_is_returned():
    client = TlsSession((KEY_A,), is_server=False)
    server = TlsSession((KEY_A,), is_server=True)
    server.decrypt(client.encrypt(b""))
    client.decrypt(server.encrypt(b""))
    assert server.decrypt(client.encrypt(b"one,") + client.encrypt(b"two.")) == b"one,two."


@pytest.mark.parametrize("size", [1, 16383, 16384, 16385, 3 * 16384, 8 << 20])
def test_messages_of_all_sizes_arrive_at_once(size):
    client, server = connected()
    message = (bytes(range(251)) * (size // 251 + 1))[:size]
    assert server.decrypt(client.encrypt(message)) == message


def test_p8_data_is_encrypted():
    assert b"a value" not in connected()[0].encrypt(b"a value" * 10)


@pytest.mark.parametrize("order", [(0, 0), (1,), (0, 2), (1, 0)])
def test_p8_replayed_lost_or_reordered_record_is_rejected(order):
    client, server = connected()
    records = [client.encrypt(b"data") for _ in range(3)]
    with pytest.raises(ProtocolError):
        server.decrypt(b"".join(records[number] for number in order))
    assert not server.is_open


def test_p8_any_modified_byte_is_rejected():
    for position in range(len(connected()[0].encrypt(b"data"))):
        client, server = connected()
        data = bytearray(client.encrypt(b"data"))
        data[position] ^= 1
        with pytest.raises(ProtocolError) as caught:
            # A longer length field takes effect once enough bytes follow.
            server.decrypt(bytes(data) + client.encrypt(bytes(300)))
        assert not isinstance(caught.value, KeyMismatch)


def test_p8_record_is_valid_only_in_its_own_connection_and_direction():
    client, _ = connected()
    data = client.encrypt(b"data")
    for receiver in (client, connected()[1]):
        with pytest.raises(ProtocolError):
            receiver.decrypt(data)


def test_close_notify_ends_the_session(foreign_context):
    client = Foreign(foreign_context(KEY_A))
    server = TlsSession((KEY_A,), is_server=True)
    shake(client, server)
    with contextlib.suppress(ssl.SSLWantReadError):
        client.ssl.unwrap()
    with pytest.raises(ProtocolError):
        server.decrypt(client.encrypt(b"") + b"more")
    assert not server.is_open


# --- check_secrets


def flip(data, position):
    return data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]


# The offset of the private scalar in a PKCS #8 key for P-256. The public key follows it.
SCALAR = 36
DAMAGED = {
    "another key's certificate": Secret(KEY_B.private_key, KEY_C.certificate),
    "altered private scalar": KEY_B._replace(private_key=flip(KEY_B.private_key, SCALAR + 10)),
    "truncated key": KEY_B._replace(private_key=KEY_B.private_key[:-9]),
    "empty key": KEY_B._replace(private_key=b""),
    "truncated certificate": KEY_B._replace(certificate=KEY_B.certificate[:-9]),
    "empty certificate": KEY_B._replace(certificate=b""),
    "two certificates in one block": KEY_B._replace(certificate=KEY_B.certificate + KEY_C.certificate),
}


@pytest.mark.parametrize("secrets", [(), (KEY_A,), (KEY_A, KEY_B), (KEY_A, KEY_A), (EXPIRED, SAME_SUBJECT)])
def test_intact_secrets_pass_the_check(secrets):
    check_secrets(secrets)


@pytest.mark.parametrize("damage", DAMAGED)
def test_damaged_secret_is_found_in_any_position(damage):
    for secrets in ((DAMAGED[damage],), (DAMAGED[damage], KEY_A), (KEY_A, DAMAGED[damage])):
        with pytest.raises(ValueError) as caught:
            check_secrets(secrets)
        assert not isinstance(caught.value, ssl.SSLError)


@pytest.mark.slow
def test_no_flipped_bit_is_blamed_on_the_crypto_policy():
    problems = set()
    for field, data in KEY_A._asdict().items():
        for position in range(len(data)):
            try:
                check_secrets((KEY_A._replace(**{field: flip(data, position)}),))
            except (ValueError, ForbiddenByPolicy) as error:
                problems.add(type(error))
    assert problems == {ValueError}
