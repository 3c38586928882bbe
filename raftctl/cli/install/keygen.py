"""`keygen`: create a secret file with `openssl`, because Python's `ssl` module cannot generate keys."""

from __future__ import annotations

import argparse
import os
import subprocess

from raftctl.cli import output
from raftctl.config import locate
from raftctl.util import fs
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import DONE
from raftctl.util.secret import Secret, parse_secrets

_TIMEOUT_S = 30
# P-256 has the fastest handshake, and FIPS mode allows it. raftctl ignores the validity dates.
# Without -keyout, the key goes to standard output. LibreSSL, as on macOS, would take "-" for a file name.
_OPENSSL = (
    "openssl",
    "req",
    "-x509",
    "-config",
    "/dev/stdin",
    "-days",
    "36500",
    "-nodes",
    "-newkey",
    "ec",
    "-pkeyopt",
    "ec_paramgen_curve:P-256",
    "-pkeyopt",
    "ec_param_enc:named_curve",
)
# The least that `openssl req` accepts. The host's openssl.cnf may be missing, or add extensions.
_OPENSSL_CONFIG = b"[req]\ndistinguished_name = name\n[name]\n"


def run(options: argparse.Namespace) -> int:
    """Write a new secret to FILE, or to standard output for "-"."""
    if options.file == "-":
        output.write(generate().pem)
        return DONE
    path = options.file or _configured_path(options.config)
    secret = generate()
    try:
        if not options.file:
            fs.make_parents(path)
        _create(path, secret.pem)
    except FileExistsError:
        raise UsageError(
            f"{path} already exists, and was not changed; to replace the key of a running "
            "cluster, see: raftctl help rotate"
        ) from None
    except OSError as error:
        raise output.not_written(path, error) from None
    output.line(f"created {path} with key {secret.fingerprint}; copy this file to every host")
    output.line("a host that is in a cluster, or joins one, needs that cluster's secret instead")
    return DONE


def generate() -> Secret:
    """Return a new secret. Raises `UsageError` if `openssl` is missing or fails."""
    # OpenSSL looks certificates up by subject, so the two keys of a rotation should not share one.
    argv = [*_OPENSSL, "-subj", f"/CN=raftctl-{os.urandom(8).hex()}"]
    try:
        result = subprocess.run(
            argv, input=_OPENSSL_CONFIG, capture_output=True, timeout=_TIMEOUT_S, check=True
        )
        (secret,) = parse_secrets(result.stdout)
        return secret
    except FileNotFoundError:
        problem = "openssl is not installed"
    except OSError as error:
        problem = f"cannot run openssl: {fs.reason(error)}"
    except subprocess.CalledProcessError as error:
        last_line = error.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        problem = f"openssl failed: {last_line or f'exit status {error.returncode}'}"
    except (subprocess.TimeoutExpired, ValueError):
        problem = "openssl did not produce a key and a certificate"
    raise UsageError(
        f"{problem}; run raftctl keygen on any other machine that has openssl, and copy the file here"
    )


def _configured_path(config: str | None) -> str:
    """Return the path from which the daemon would read its secret. The configuration need not exist yet."""
    config = config or os.environ.get("RAFTCTL_CONFIG") or locate.DEFAULT_CONFIG
    return locate.secret_file(config) or os.path.join(os.path.dirname(os.path.abspath(config)), "secret")


def _create(path: str, data: bytes) -> None:
    """Create `path` with mode 0600, leaving no file behind on failure. Raises `OSError` if it exists."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
        try:
            os.fchmod(file.fileno(), 0o600)  # the umask may have removed the owner's permissions
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        except BaseException:
            os.unlink(path)
            raise
