"""Answers the supervisor's polls for the `alert` command with what `status` shows."""

from __future__ import annotations

import logging
import time
from typing import Callable

from raftctl.failover.notify.alerts import StatusObservation
from raftctl.observe.alerts import to_observation
from raftctl.observe.report import StatusReply
from raftctl.util import clock
from raftctl.util.errors import TimedOut
from raftctl.util.logs import Worker

_TIMEOUT_S = 5.0

_log = logging.getLogger(__name__)


class AlertObserver:
    """Builds observations in its own thread, because `status` waits for the other members."""

    def __init__(
        self, status: Callable[[float], StatusReply], send: Callable[[StatusObservation], None]
    ) -> None:
        """`status(timeout_s)` returns the reply for an unprivileged client. Both must be thread-safe."""
        self._status = status
        self._send = send
        self._worker = Worker("alert", 1)  # started by the first poll

    def poll(self) -> None:
        """Send an observation soon. Waiting polls are coalesced. Main thread; does not block."""
        self._worker.start()
        self._worker.put(self._observe)

    def _observe(self) -> None:
        try:
            status = self._status(_TIMEOUT_S)
        except TimedOut as error:
            _log.debug("cannot check for alerts: %s", error)  # the supervisor polls again
            return
        self._send(to_observation(status, clock.readable_time(time.time())))
