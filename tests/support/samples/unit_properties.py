"""What systemd 252 reported for real units on Debian 12, without the properties that do not matter."""

from raftctl.resources.systemd.systemctl import parse_statuses

# postfix@-.service after `pkill -9 master`.
POSTFIX_CRASHED = """\
Type=forking
TimeoutStopUSec=1min 30s
RemainAfterExit=no
Result=exit-code
ExecMainStartTimestampMonotonic=0
ExecMainExitTimestampMonotonic=0
ExecStop={ path=/usr/sbin/postmulti ; ignore_errors=no ; pid=374 ; code=exited ; status=1 }
TasksCurrent=[not set]
KillMode=control-group
LoadState=loaded
ActiveState=failed
SubState=failed
InactiveExitTimestampMonotonic=5760779
ActiveExitTimestampMonotonic=8033146
InvocationID=7f18083457b443fb805138e17e99fcf1
"""
# isc-dhcp-server.service, which is generated from an init script.
DHCP_RUNNING = """\
Type=forking
TimeoutStopUSec=5min
RemainAfterExit=yes
Result=success
ExecMainStartTimestampMonotonic=0
ExecMainExitTimestampMonotonic=0
ExecStop={ path=/etc/init.d/isc-dhcp-server ; ignore_errors=no ; pid=0 ; code=(null) ; status=0/0 }
ControlGroup=/system.slice/isc-dhcp-server.service
TasksCurrent=[not set]
KillMode=process
LoadState=loaded
ActiveState=active
SubState=running
SourcePath=/etc/init.d/isc-dhcp-server
UnitFileState=generated
InactiveExitTimestampMonotonic=12089067
ActiveExitTimestampMonotonic=0
InvocationID=e1a9c454b1594b17883e0a0fec94257a
"""
# The same after `pkill -9 dhcpd`.
DHCP_CRASHED = DHCP_RUNNING.replace("=running", "=exited").replace(
    "ControlGroup=/system.slice/isc-dhcp-server.service\n", ""
)
# systemd-cryptsetup@data.service, which is generated from /etc/crypttab.
CRYPTSETUP_STOPPED = """\
Type=oneshot
TimeoutStopUSec=infinity
RemainAfterExit=yes
Result=success
KillMode=control-group
LoadState=loaded
ActiveState=inactive
SubState=dead
SourcePath=/etc/crypttab
UnitFileState=generated
"""
# A unit like Zabbix's, whose main process was killed, and whose child ignores SIGTERM.
HUNG_AFTER_CRASH = """\
Type=forking
TimeoutStopUSec=infinity
RemainAfterExit=no
Result=signal
ExecMainStartTimestampMonotonic=15265131
ExecMainExitTimestampMonotonic=15275444
ControlGroup=/system.slice/t.service
TasksCurrent=[not set]
KillMode=control-group
LoadState=loaded
ActiveState=deactivating
SubState=stop-sigterm
InactiveExitTimestampMonotonic=15261352
ActiveExitTimestampMonotonic=15275603
InvocationID=355a8901fe724af4b1dab599bdb333f4
"""
# supervisor.service after `pkill -9 supervisord` and a stop. Its programs are still running.
SUPERVISOR_ORPHANED = """\
Type=simple
TimeoutStopUSec=1min 30s
RemainAfterExit=no
Result=signal
ExecMainStartTimestampMonotonic=16384406
ExecMainExitTimestampMonotonic=19400153
ExecStop={ path=/usr/bin/supervisorctl ; ignore_errors=no ; pid=0 ; code=(null) ; status=0/0 }
ControlGroup=/system.slice/supervisor.service
TasksCurrent=[not set]
KillMode=process
LoadState=loaded
ActiveState=inactive
SubState=dead
InactiveExitTimestampMonotonic=19400627
ActiveExitTimestampMonotonic=19400361
InvocationID=7af836c5b3674cbd873de59fde33ff5a
"""


def parse(properties):
    """Return the `UnitStatus` for one of these texts."""
    return parse_statuses(["unit"], properties.splitlines())["unit"]
