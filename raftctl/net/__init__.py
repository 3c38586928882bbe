"""Networking: peer connections and the command port.

`frames` is sans-I/O. `handshake` opens peer connections, `dialer` and `send_queue` send, and `listener` and
`rpc` receive. The `cluster` package interprets the frames.
"""
