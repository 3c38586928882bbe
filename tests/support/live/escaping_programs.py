"""Programs that leave the session and the process tree of the command that starts them."""

from __future__ import annotations

import fcntl
import shlex
import sys

from support.live.cluster import wait_for

# Holds the lock on the file `alive`, and appends to `signals` at each SIGTERM. With "hop", it keeps forking
# into a new session. It exits once `alive` is deleted, so that a failed test leaves nothing behind.
_PROGRAM = """
import fcntl, os, signal, sys, time
def note(*_):
    with open("signals", "a") as file:
        file.write("TERM\\n")
    if sys.argv[1] == "obey":
        time.sleep(0.2)
        open("cleaned", "w").close()
        os._exit(0)
signal.signal(signal.SIGTERM, note)
alive = open("alive", "w")
fcntl.flock(alive, fcntl.LOCK_EX)
def hop():
    if os.fork():
        os._exit(0)
    os.setsid()
hop()
while os.path.exists("alive"):
    hop() if sys.argv[1] == "hop" else time.sleep(0.05)
"""


class Daemon:
    """A daemon whose files are in `directory`."""

    def __init__(self, directory):
        self.directory = directory

    def script(self, manner, then="exec sleep 600"):
        """Return a script that starts it and runs `then`. `manner` is "obey" (SIGTERM), "ignore" or "hop"."""
        start = shlex.join([sys.executable, "-S", "-c", _PROGRAM, manner])
        return f"cd {shlex.quote(str(self.directory))} && {start} >&- 2>&- && echo $$ $PPID > up; {then}"

    def wait_until_started(self):
        """Return the PIDs of the script and of its parent."""
        path = self.directory / "up"
        wait_for(lambda: path.exists() and path.read_text().endswith("\n"), "the daemon has started")
        return tuple(map(int, path.read_text().split()))

    def is_running(self):
        with open(self.directory / "alive", "rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def signals(self):
        return (self.directory / "signals").read_text().split()

    def has_cleaned_up(self):
        return (self.directory / "cleaned").exists()

    def close(self):
        (self.directory / "alive").unlink(missing_ok=True)
