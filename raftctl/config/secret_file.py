"""Reads the secret file (P8), which holds one key or, during a rotation, two. Only its owner may read it."""

from __future__ import annotations

import json
import os
import shlex

from raftctl.config.json_file import Unreadable, read_regular
from raftctl.util.errors import UsageError
from raftctl.util.fs import reason
from raftctl.util.secret import Secret, parse_secrets

_SIZE_LIMIT = 1 << 16


def creation_hint(path: str, data_dir: str = "") -> str:
    """Return advice on how to create the secret file `path`, or where to copy it from.

    A node with data in `data_dir` is in a cluster already, and a new secret would lock it out.
    """
    if data_dir and os.path.lexists(os.path.join(data_dir, "instance")):
        return f"copy the secret from another member, because {data_dir} already belongs to a cluster"
    return (
        "copy the secret from a member or, for a new cluster, generate one for all hosts: "
        f"raftctl keygen {shlex.quote(path)}"
    )


def read_secrets(path: str, *, for_client: bool, data_dir: str = "") -> tuple[Secret, ...]:
    """Return the secrets in `path`. Raises `UsageError` if the file is missing, exposed or unusable.

    With `for_client`, an unreadable file yields no secrets, because only the daemon needs them.
    """
    try:
        mode = os.stat(path).st_mode
        data = read_regular(path, _SIZE_LIMIT)
    except FileNotFoundError:
        raise UsageError(f"{path}: no such file; {creation_hint(path, data_dir)}") from None
    except (Unreadable, PermissionError) as error:
        if for_client:
            return ()
        raise UsageError(
            f"{path}: permission denied; use sudo (only the daemon's user may read the file, and must own it)"
        ) from error
    except OSError as error:
        raise UsageError(f"{path}: {reason(error)}") from None
    if mode & 0o077:
        raise UsageError(
            f"{path}: accessible by other users (mode {mode & 0o777:04o}); run: chmod 600 {shlex.quote(path)}"
        )
    if not data.strip():
        raise UsageError(f"{path}: file is empty; remove it, then {creation_hint(path, data_dir)}")
    return _parse(path, data)


def _parse(path: str, data: bytes) -> tuple[Secret, ...]:
    try:
        from raftctl.util import tls
    except ImportError as error:
        raise UsageError(
            f"{path}: this Python cannot use TLS ({error}); install one whose ssl module uses "
            "OpenSSL 1.1.1 or newer, such as the distribution's python3 package"
        ) from None
    try:
        secrets = parse_secrets(data.decode(json.detect_encoding(data), "replace").encode())
        tls.check_secrets(secrets)
    except tls.ForbiddenByPolicy as error:
        raise UsageError(
            f"{path}: this host's OpenSSL configuration or crypto policy forbids the handshake ({error}); "
            "allow TLS 1.3 and ECDSA with P-256 and SHA-256, or see: raftctl help fips"
        ) from None
    except ValueError as error:
        raise UsageError(
            f"{path}: file is damaged ({error}); copy it again from another host, or see: raftctl help secret"
        ) from None
    if not secrets:
        raise UsageError(
            f"{path}: not a PEM key and certificate (passwords are not supported); copy the "
            "secret from a host that works; only if none does, remove the file, run raftctl "
            f"keygen {shlex.quote(path)} once, and copy the result to every host"
        )
    return secrets
