"""The steps of `saves` in which hosts shut down (P6.18)."""

import time

from harness.hosts import HOSTS, expect, in_parallel, wait_for
from harness.redis_site import LIMIT_S, REDIS, SAVE_S, SERVERS, WITNESS, is_running, never_two_copies

# Like ifupdown and NetworkManager, it takes the interface down when it stops.
_NETWORK = """\
[Unit]
Wants=network.target
Before=network.target
[Service]
RemainAfterExit=yes
ExecStop=ip link set eth0 down
"""
_KEEP_JOURNAL = "mkdir -p /var/log/journal && journalctl --flush"
_LAST_BOOT = "journalctl -b -1 -u raftctl -n 40 -o cat"


def _is_off(site, host):
    rows = map(str.split, site.lab("status").stdout.splitlines())
    return any(row[0] == host and "off" in row for row in rows)


def _power_off(site, delays_s):
    """Shut each host of `delays_s` down after its delay. Return how long each one took."""

    def power_off(host):
        time.sleep(delays_s[host])
        started = time.monotonic()
        site.run(host, "systemctl poweroff", None)  # the shutdown may kill the command
        wait_for(f"{host} is off", lambda: _is_off(site, host), LIMIT_S)
        return time.monotonic() - started

    spans_s = dict(zip(delays_s, in_parallel(power_off, list(delays_s))))
    print(", ".join(f"{host} was off after {span_s:.1f} s" for host, span_s in spans_s.items()), flush=True)
    return spans_s


def _boot(site, *hosts):
    site.lab.switch("boot", *hosts)
    site.settle()


def _lose_mains(site, leader_s=0, others_s=0):
    leader = site.leader
    site.write_units({"link.service": _NETWORK})
    site.on(SERVERS, "systemctl start link")
    site.on(HOSTS, _KEEP_JOURNAL)
    site.write(leader)
    with never_two_copies():
        _power_off(site, {host: leader_s if host == leader else others_s for host in HOSTS})
        _boot(site, *HOSTS)
    site.on(HOSTS, _LAST_BOOT)  # shown if the step fails
    site.expect_saved(leader)


def _expect_quick_reboot(site, host):
    main_pid = f"systemctl show --value -p MainPID {REDIS}"
    leader = site.leader
    before = site.run(leader, main_pid)
    site.run(host, _KEEP_JOURNAL)
    _power_off(site, {host: 0})
    _boot(site, host)
    log = site.run(host, _LAST_BOOT)
    expect("SIGTERM" in log and "delays the shutdown" not in log, f"{host} has waited for the leader")
    expect(site.run(leader, main_pid) == before, f"the reboot of {host} has restarted Redis")


def poweroff(site):
    """All hosts shut down: at once, with the leader 4 s last, and with the leader 4 s first."""
    site.install()
    _lose_mains(site)
    _lose_mains(site, leader_s=4)
    _lose_mains(site, others_s=4)


def poweroff_confined(site):
    """All hosts shut down at once, with hardened servers and a witness that is not root."""
    site.configure()
    site.run(WITNESS, "useradd -r voter && chown voter /etc/raftctl/secret")
    in_parallel(
        lambda host: site.run(
            host, f"raftctl svcinstall --now {'--run-as voter' if host == WITNESS else '--hardened'} && sync"
        ),
        HOSTS,
    )
    site.settle()
    _lose_mains(site)
    # The witness is the one that must stay.
    leader = site.leader
    site.write(leader)
    _power_off(site, {site.standby: 0})
    _power_off(site, {leader: 0, WITNESS: 0})
    _boot(site, *HOSTS)
    site.expect_saved(leader)


def standby_reboot(site):
    """A standby reboots at once. With the witness off, it waits for a save that outlasts its own timeouts."""
    site.install()
    leader, standby = site.leader, site.standby
    site.write(leader)
    _expect_quick_reboot(site, standby)
    _expect_quick_reboot(site, WITNESS)
    site.write_units(
        {
            f"{REDIS}.d/slow.conf": "[Service]\nExecStopPost=+sleep 5\n",
            "raftctl.service.d/short.conf": "[Service]\nTimeoutStopSec=3\n",
        }
    )
    _power_off(site, {WITNESS: 0})
    span_s = _power_off(site, {standby: 0})[standby]
    expect(span_s > SAVE_S + 5 and not is_running(leader), f"{standby} has not waited for the stop")
    site.expect_saved(leader)
    _boot(site, standby, WITNESS)


STEPS = poweroff, poweroff_confined, standby_reboot
