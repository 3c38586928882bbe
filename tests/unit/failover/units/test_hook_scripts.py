"""Which units the texts of the `leader` and `follower` hooks start and stop (P6.19)."""

import pytest

from raftctl.failover.units.hook_scripts import Doubt, HookUnits, find_units

APP = HookUnits(("app.service",))


@pytest.mark.parametrize(
    "form",
    [
        "systemctl {} app",
        "#!/bin/sh\r\nset -e\r\n/usr/bin/systemctl --no-block {} app.service 2>&1 || exit 1\r\n",
        'cd /; sudo systemctl \\\n  {} "app" >/dev/null  # or systemctl start other',
        'UNIT=app\necho changing; systemctl {} "$UNIT"',
        "for unit in app; do\n  timeout 90 systemctl {} ${{unit}}\ndone",
        "service app {}",
        'flush || true; logger "start of the hook"; systemctl {} app',
        "if ! flush; then\n  sleep 1\nfi\nif systemctl is-active app; then\n  systemctl {} app\nfi",
        "def main():\n    start = time()\n    run('systemctl {} app')",
        "require('child_process').execSync('systemctl {} app', {{ stdio: 'inherit' }});",
        'execFileSync("systemctl", [\n  "{}",\n  "app",\n]);\n/* systemctl start other */',
        "const unit = 'app';\n// systemctl start other\nexecSync(`systemctl {} ${{unit}}`);",
        '"""Undoes systemctl start other."""\nsubprocess.run(["systemctl", "{}", "app"], check=True)',
        'UNIT = "app"\nsubprocess.run(("/bin/systemctl", "{}", UNIT))',
        'UNIT = "app"\nos.system(f"systemctl {} {{UNIT}}")',
    ],
)
def test_p6_a_unit_is_found_in_any_language(form):
    assert find_units([form.format("start")], [form.format("stop")]) == APP


def test_each_of_several_units_needs_both_a_start_and_a_stop():
    leader = (
        'UNITS="app jobs.timer"\nsystemctl enable --now $UNITS; systemctl restart nginx; systemctl stop idle'
    )
    follower = "systemctl disable --now jobs.timer app cache; systemctl reload nginx; systemctl start idle"
    assert find_units([leader], [follower]) == HookUnits(("app.service", "jobs.timer"))


@pytest.mark.parametrize(
    "follower",
    [
        "systemctl stop app && demote && systemctl start app",
        "systemctl stop app; systemctl try-restart app",
        "systemctl disable app",
        "# systemctl stop app",
        'echo "now run: systemctl stop app"',
        "console.log('systemctl stop app')",
        "ssh h2 systemctl stop app",
        "systemctl --user stop app",
        "systemctl -H h2 stop app",
        "docker exec web service app stop",
        'ssh gw "cp a b && systemctl stop app"',
        'demote || die "it failed, so run systemctl stop app"',
        "systemctl stop app  # raftctl: no hook units",
    ],
)
def test_a_unit_that_follower_does_not_leave_stopped_here_is_left_alone(follower):
    assert find_units(["systemctl start app"], [follower]) == HookUnits()


ROLE = "case $RAFTCTL_EVENT in\nleader) systemctl start app ;;\nfollower) systemctl stop app ;;\nesac"


@pytest.mark.parametrize(
    ("leader", "follower", "unit", "doubt"),
    [
        (ROLE, ROLE, "app.service", Doubt.SHARED),
        ('systemctl "$1" app', 'systemctl "$1" app', "app.service", Doubt.VARIABLE),
        (
            "systemctl start app",
            "systemctl stop app; systemctl start $(replica)",
            "app.service",
            Doubt.VARIABLE,
        ),
        ("U=a\nU=b\nsystemctl start $U", "systemctl stop $U", "", Doubt.VARIABLE),
        ("exec('systemctl start ' + name)", "run(['systemctl', 'stop', name])", "", Doubt.VARIABLE),
        *(
            ("systemctl start app", follower, "app.service", Doubt.CONDITIONAL)
            for follower in (
                "demote || systemctl stop app",
                "if ! demote; then\n  systemctl stop app\nfi",
                "try:\n    demote()\nexcept OSError:\n    run(['systemctl', 'stop', 'app'])",
            )
        ),
        *(
            ("systemctl start app", f"systemctl stop app\n{again}", "app.service", Doubt.RESTARTED)
            for again in ("pg_ctlcluster 15 main start", "console.log(execSync('systemctl start app'))")
        ),
        ("systemctl start srv.mount", "systemctl stop srv.mount", "srv.mount", Doubt.MOUNT),
    ],
)
def test_a_unit_of_uncertain_role_is_left_alone_and_named(leader, follower, unit, doubt):
    assert find_units([leader], [follower]) == HookUnits((), ((unit, doubt),))


def test_a_start_by_the_hook_of_another_event_is_a_doubt():
    found = find_units(["systemctl start app"], ["systemctl stop app"], ["systemctl restart app"])
    assert found == HookUnits((), (("app.service", Doubt.RESTARTED),))
