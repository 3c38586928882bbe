"""A fake daemon that serves scripted replies on a free port of 127.0.0.1."""

from __future__ import annotations

import json
import socketserver
import threading

from raftctl.cli.main import main


def run_with_daemon(directory, capture, daemon, *arguments):
    """Run a command against `daemon`, configured in `directory`. Return (exit status, stdout, stderr)."""
    with daemon:
        status = main(["-c", daemon.config(directory), *arguments])
    return (status, *capture.readouterr())


class FakeDaemon:
    """A context manager. `replies` maps an action to a reply, or to a list whose last reply repeats.

    A reply without "ok" is a success, {"code": …} is an error, and None closes the connection. The "pages" of
    a reply are sent as further lines. Other actions are refused. `requests` records what was received.
    """

    def __init__(self, **replies):
        self.replies = replies
        self.requests = []
        self.keys = {}  # extra configuration keys
        daemon = self

        class Handler(socketserver.StreamRequestHandler):
            def handle(self):
                for line in self.rfile:
                    reply = daemon.reply(json.loads(line))
                    if reply is None:
                        return
                    pages = reply.pop("pages", ())
                    self.wfile.writelines(json.dumps(item).encode() + b"\n" for item in (reply, *pages))

        self._server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self.port = self._server.server_address[1]
        self._unix = None

    def reply(self, request):
        self.requests.append(request)
        reply = self.replies.get(request["action"], {"code": "unknown_action"})
        if isinstance(reply, list):
            reply = reply.pop(0) if len(reply) > 1 else reply[0]
        if reply is None:
            return None
        if "code" in reply:
            reply = {"ok": False, "error": {"message": f"{reply['code']}!", "hint": "", **reply}}
        return {"ok": True, **reply, **({"id": request["id"]} if "id" in request else {})}

    def config(self, directory, *, with_socket=False):
        """Write a configuration file that points at this daemon, and return its path as a string.

        With `with_socket`, the daemon also serves the unix socket.
        """
        if with_socket:
            (directory / "data").mkdir(0o711, exist_ok=True)
            path = directory / "data" / "command.sock"
            path.unlink(missing_ok=True)
            self._unix = socketserver.ThreadingUnixStreamServer(str(path), self._server.RequestHandlerClass)
            self._unix.daemon_threads = True
            threading.Thread(target=self._unix.serve_forever, args=(0.01,)).start()
        path = directory / "node.json"
        path.write_text(
            json.dumps(
                {
                    "address": "tcp://127.0.0.1:8089",
                    "command_port": self.port,
                    "dataDir": str(directory / "data"),
                    **self.keys,
                }
            )
        )
        return str(path)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()
        if self._unix:
            self._unix.shutdown()
            self._unix.server_close()
