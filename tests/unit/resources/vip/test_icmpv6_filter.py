"""The packet filter for replies to IPv6 probes."""

import socket
import struct
from unittest import mock

import pytest

from raftctl.resources.vip import arp


@pytest.mark.parametrize("byte_order", ["<", ">"])
def test_only_neighbor_advertisements_pass_in_either_byte_order(byte_order, monkeypatch):
    monkeypatch.setattr(
        arp, "_FILTER_WORDS", struct.Struct(arp._FILTER_WORDS.format.replace("=", byte_order))
    )
    monkeypatch.setattr(socket, "socket", mock.Mock())
    _, _, value = arp._open_advertisements().setsockopt.call_args.args
    words = struct.unpack(f"{byte_order}8I", value)
    assert [kind for kind in range(256) if not words[kind // 32] & (1 << kind % 32)] == [136]
