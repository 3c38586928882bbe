"""The permissions of a socket whose owner cannot give it to the group, as in a hardened service."""

from __future__ import annotations

import os
import struct
from unittest import mock

from raftctl.net.sockets import PUBLIC, bind_unix

GID = 4242
# linux/posix_acl.h
OWNER = 0x01
NAMED_GROUP = 0x08
MASK = 0x10
READ_WRITE = 6


def test_p8_socket_shared_by_acl_keeps_other_users_out(tmp_path, monkeypatch):
    setxattr = mock.Mock()  # not every file system has ACLs
    monkeypatch.setattr(os, "setxattr", setxattr)
    monkeypatch.setattr(os, "chown", mock.Mock(side_effect=PermissionError))
    bind_unix(str(tmp_path / "s"), PUBLIC._replace(is_public=False, group=GID)).close()
    _, name, value = setxattr.call_args.args
    assert name == "system.posix_acl_access"
    granted = [(tag, bits, who) for tag, bits, who in struct.iter_unpack("<HHI", value[4:]) if bits]
    assert granted == [(OWNER, READ_WRITE, 0), (NAMED_GROUP, READ_WRITE, GID), (MASK, READ_WRITE, 0)]
