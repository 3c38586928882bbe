"""Helpers for reloading the configuration of a real daemon."""

from __future__ import annotations

import os
import signal

from support.live.cluster import wait_for


def reload(host, **settings):
    """Update the configuration file, then call `send_sighup`."""
    host.settings.update(settings)
    host.write_config()
    return send_sighup(host)


def send_sighup(host):
    """Send SIGHUP, wait for the reload to succeed or fail, and return the new log lines."""
    path = host.settings["logFile"]
    before = os.path.getsize(path) if os.path.exists(path) else 0
    host.supervisor.send_signal(signal.SIGHUP)

    def new_lines():
        if not os.path.exists(path):
            return None
        with open(path, encoding="utf-8") as file:
            file.seek(before)
            text = file.read()
        return text if "reloaded, " in text or "reload failed" in text else None

    return wait_for(new_lines, "the reload is logged")
