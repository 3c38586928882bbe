"""Sockets: connections to peers and from them, and the command port.

`peer_frames`, `peer_handshake` and `command_auth` work on bytes and use no socket. `peer_links` and
`send_queue` send, `peer_server` and `command_server` receive. `cluster/` interprets the frames.
"""
