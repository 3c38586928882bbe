"""For several modules of unit tests."""

import functools

import pytest
from support.fakes.daemon import run_with_daemon

from raftctl.net.probe import ProbeResult


@pytest.fixture
def cli(tmp_path, capfd):
    """`cli(daemon, *arguments)` runs a command and returns (exit status, stdout, stderr)."""
    return functools.partial(run_with_daemon, tmp_path, capfd)


@pytest.fixture(autouse=True)
def unused_vips(monkeypatch):
    """Keep `svcinstall` and `check-config` from probing this machine's network for a test's VIP."""
    monkeypatch.setattr("raftctl.cli.install.first_install.find_holders", lambda vips: {})


@pytest.fixture(autouse=True)
def silent_members(monkeypatch):
    """Keep the preflight from dialing the members that a test's configuration names."""
    for module in ("preflight.hazards", "cli.install.old_releases"):
        monkeypatch.setattr(
            f"raftctl.{module}.probe",
            lambda addresses, *_: {str(each): ProbeResult(None) for each in addresses},
        )


@pytest.fixture(autouse=True)
def no_login_sessions(monkeypatch):
    """Keep the drop-ins and the preflight from depending on this machine's PAM modules."""
    monkeypatch.setattr("raftctl.resources.systemd.logins.PAM_MODULES", ())
