"""A connection to Redis, in RESP2."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from typing import Any

from raftctl.util.errors import RaftctlError

# No reply that the agent asks for comes near this.
_SIZE_LIMIT = 16 << 20


class ReplyError(RaftctlError):
    """Redis has refused a command. `code` is the first word, such as WRONGPASS."""

    def __init__(self, command: str, text: str) -> None:
        # The rest can repeat the command's arguments.
        super().__init__(f"Redis refuses {command}: {text.partition(', with args')[0][:160]}")
        self.code = text.partition(" ")[0]


class RedisConnection:
    """`address` is a socket's path, or a host and a port. Raises `ReplyError` or `OSError`."""

    def __init__(self, address: str | tuple[str, int], timeout_s: float) -> None:
        if isinstance(address, tuple):
            self._socket = socket.create_connection(address, timeout_s)
        else:
            self._socket = socket.socket(socket.AF_UNIX)
            try:
                self._socket.settimeout(timeout_s)
                self._socket.connect(address)
            except OSError as error:
                self._socket.close()
                raise OSError(error.errno, error.strerror, address) from None
        self._replies = self._socket.makefile("rb")

    def close(self) -> None:
        self._replies.close()
        self._socket.close()

    def set_timeout(self, timeout_s: float) -> None:
        self._socket.settimeout(timeout_s)

    def send(self, *commands: Sequence[str]) -> None:
        parts = []
        for words in commands:
            parts.append(b"*%d\r\n" % len(words))
            parts += (b"$%d\r\n%s\r\n" % (len(word), word) for word in map(os.fsencode, words))
        self._socket.sendall(b"".join(parts))

    def ask_all(self, *commands: Sequence[str]) -> list[Any]:
        """Return the replies. After an error, the later commands have still run."""
        self.send(*commands)
        replies = [self._read(words[0]) for words in commands]
        for reply in replies:
            if isinstance(reply, ReplyError):
                raise reply
        return replies

    def ask(self, *words: str) -> Any:
        return self.ask_all(words)[0]

    def _read(self, command: str) -> Any:
        line = self._replies.readline(_SIZE_LIMIT)
        if not line.endswith(b"\r\n"):
            raise ConnectionResetError("Redis has closed the connection")
        kind = line[:1]
        text = os.fsdecode(line[1:-2])
        if kind == b"-":
            return ReplyError(command, text)
        if kind in b"+:" or text == "-1":
            return text if kind in b"+:" else None
        if kind not in b"$*" or not text.isdecimal() or int(text) > _SIZE_LIMIT:
            raise ConnectionAbortedError("the reply is not from Redis")
        if kind == b"*":
            return [self._read(command) for _ in range(int(text))]
        return os.fsdecode(self._replies.read(int(text) + 2)[:-2])
