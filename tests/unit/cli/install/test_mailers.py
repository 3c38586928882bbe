"""Recognizing commands that run a mail program."""

import pytest

from raftctl.cli.install.mailers import runs_mailer


@pytest.mark.parametrize(
    "script",
    [
        'mail -s "$RAFTCTL_SUMMARY" root',
        "LANG=C /usr/bin/env -i timeout -s KILL 10 mailx root",
        "(echo Subject: x; cat)|/usr/sbin/sendmail root",
        "if true; then exec mutt root; fi",
        "logger sending\nsudo -u alerts mail root",
    ],
)
def test_mail_program_is_found_wherever_a_command_starts(script):
    assert runs_mailer(["/bin/bash", "-ec", script])


@pytest.mark.parametrize(
    "script",
    [
        "timeout 5 logger -t mail",
        "sudo -u mail logger",
        "cat >> /var/log/mail",
        "logger 'failed; mail root'",
        "BOX=/var/mail notify",
        "sh notify.sh mail",
        "logger 'unbalanced \\",
        "",
    ],
)
def test_arguments_are_not_mail_programs(script):
    assert not runs_mailer(["sh", "-c", script, "mail"])
