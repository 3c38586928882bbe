"""Parses and classifies `tcp://host:port` addresses. Nothing here resolves names."""

from __future__ import annotations

import functools
import re
import socket
from typing import NamedTuple

from raftctl.util.errors import UsageError

DEFAULT_PORT = 8089
# The length is bounded, so that an address always fits into a message to the node or a peer.
_FORM = re.compile(r"tcp://(?:\[([0-9A-Fa-f:.%]{1,64})\]|([^\[\]:/\s]+)):([0-9]{1,6})/?\Z")
_LABEL = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)\Z")


class Address(NamedTuple):
    """A host (name, IPv4, or IPv6 without brackets) and a TCP port. Sorts by host, then port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"tcp://{host}:{self.port}"

    @property
    def short(self) -> str:
        """`host:port`, for a message about the address itself. To name a host, see member_names.py."""
        return str(self).removeprefix("tcp://")

    def has_name(self, name: str) -> bool:
        """Return True if `name` is this address in full, without `tcp://`, or just its host."""
        return name.lower() in (str(self), self.short, self.host)


def abbreviate(address: str) -> str:
    """Return the shortest text that `complete` expands to `address`: `h1`, or `h1:9000`.

    This is the name of a host that is not a member. Text that is not an address is returned without `tcp://`.
    """
    if is_canonical(address) and parse(address).port == DEFAULT_PORT:
        return parse(address).host
    return address.removeprefix("tcp://")


# The same few addresses are parsed constantly. The cache is bounded because the input is untrusted.
@functools.lru_cache(256)
def parse(text: str) -> Address:
    """Parse `tcp://host:port`. Raises `UsageError`.

    >>> parse("tcp://H1:8089")
    Address(host='h1', port=8089)
    >>> parse("h1:8089")
    Traceback (most recent call last):
    raftctl.util.errors.UsageError: "h1:8089" is not a valid address; expected tcp://host:port
    """
    return _parse(text, text)


def _parse(text: str, written: str) -> Address:
    found = _FORM.match(text)
    if not found:
        raise UsageError(f'"{written}" is not a valid address; expected tcp://host:port')
    # Peers compare addresses as ASCII text.
    if not (text.isascii() and text.isprintable()):
        raise UsageError(f'"{written}": a host must be written in ASCII; use its punycode form: xn--...')
    if found.group(2) and not is_host(found.group(2)):
        raise UsageError(f'"{written}": "{found.group(2)}" is not a valid host name or IP address')
    port = int(found.group(3))
    if not 1 <= port <= 65535:
        raise UsageError(f'port {port} in "{written}" is out of range; use 1 to 65535')
    return Address((found.group(1) or found.group(2)).lower(), port)


def complete(text: str) -> Address:
    """Parse an address typed by a user, where the scheme and port are optional.

    Raises `UsageError`, which quotes `text` as it was typed.

    >>> print(complete("h1"), complete("::1"), complete("[::1]:9000"))
    tcp://h1:8089 tcp://[::1]:8089 tcp://[::1]:9000
    >>> complete("h1:70000")
    Traceback (most recent call last):
    raftctl.util.errors.UsageError: port 70000 in "h1:70000" is out of range; use 1 to 65535
    """
    if "://" in text:
        return parse(text)
    host = f"[{text}]" if text.count(":") > 1 and "[" not in text else text
    port = "" if ":" in host.rpartition("]")[2] else f":{DEFAULT_PORT}"
    return _parse(f"tcp://{host}{port}", text)


def canonical(address: Address) -> Address:
    """Return `address` with an IPv6 literal in canonical form (RFC 5952), so that it compares as text."""
    literal, percent, scope = address.host.partition("%")
    try:
        short = socket.inet_ntop(socket.AF_INET6, socket.inet_pton(socket.AF_INET6, literal))
    except (OSError, ValueError):
        return address
    return address._replace(host=short + percent + scope)


def is_canonical(text: str) -> bool:
    """Return True if `text` survives a round trip through `parse`. Peers send no other form."""
    try:
        return str(parse(text)) == text
    except UsageError:
        return False


def is_host(text: str) -> bool:
    """Return True for an IPv4 address or a host name (RFC 1123, plus the `_` in container names).

    Shell metacharacters are rejected because hooks receive names sent by peers.
    """
    labels = text.removesuffix(".").split(".")
    if len(text) > 253 or not all(map(_LABEL.match, labels)):
        return False
    is_numeric = "".join(labels).isdigit()
    return not is_numeric or len(labels) == 4 and all(int(label) < 256 for label in labels)


def packed(host: str) -> bytes | None:
    """Return the bytes of an IP literal, including inet_aton(3) short forms, or None for a name."""
    try:
        return socket.inet_pton(socket.AF_INET6, host.partition("%")[0])
    except (OSError, ValueError):
        pass
    try:
        return socket.inet_aton(host)
    except (OSError, ValueError):
        return None


def is_in_subnet(ip: str, subnet: str | None) -> bool:
    """Return True if `ip` is an IP address in `subnet`.

    >>> [is_in_subnet(ip, "10.9.0.0/23") for ip in ("10.9.1.7", "10.9.2.7", "10.9.7", "::1", "h1")]
    [True, False, False, False, False]
    """
    if subnet is None:
        return False
    network, _, prefix = subnet.partition("/")
    family = socket.AF_INET6 if ":" in network else socket.AF_INET
    try:
        one, other = (socket.inet_pton(family, text) for text in (ip, network))
    except (OSError, ValueError):
        return False
    return not (int.from_bytes(one, "big") ^ int.from_bytes(other, "big")) >> (8 * len(one) - int(prefix))


def is_wildcard(host: str) -> bool:
    """Return True if binding to `host` listens on all addresses."""
    literal = packed(host)
    return host == "*" or (literal is not None and not any(literal))


def is_loopback(host: str) -> bool:
    """Return True for a loopback address or `localhost`. No other name is trusted to be local (P8)."""
    literal = packed(host)
    if literal is None:
        return host.lower() in ("localhost", "localhost.")
    return literal == b"\0" * 15 + b"\x01" or (len(literal) == 4 and literal[0] == 127)
