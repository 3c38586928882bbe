"""Recognizes commands that run a mail program, which needs a weaker sandbox.

This is not a full shell parser. A command that it does not understand keeps the full sandbox.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence

_MAILERS = ("mail", "mailx", "s-nail", "mutt", "sendmail")
_SHELLS = ("sh", "ash", "bash", "dash", "ksh", "zsh")
# Programs and shell keywords that run the command that follows them.
_WRAPPERS = ("command", "env", "exec", "nice", "nohup", "runuser", "setsid", "sudo", "timeout")
_KEYWORDS = ("!", "{", "do", "elif", "else", "if", "then", "until", "while")
# An option, a number or an assignment.
_SETTING = re.compile(r"-|\d|\w+=")
# The options of wrappers that take the name of a user, group, variable or signal.
_OPTIONS_WITH_NAME = ("-u", "--user", "-g", "--group", "-s", "--signal")
_SCRIPT_OPTION = re.compile(r"-[a-z]*c[a-z]*")
# The text between a shell's unquoted control operators.
_SIMPLE_COMMAND = re.compile(r"""(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^;&|()\n'"\\])+""", re.DOTALL)


def runs_mailer(argv: Sequence[str]) -> bool:
    """Return True if `argv` runs a mail program: directly, through a wrapper such as env, or with `sh -c`."""
    words = iter(argv)
    for word in words:
        program = os.path.basename(word)
        if word in _OPTIONS_WITH_NAME:
            next(words, None)
        elif _SETTING.match(word) or program in _WRAPPERS or word in _KEYWORDS:
            continue
        elif program in _SHELLS:
            return any(map(runs_mailer, _shell_commands(list(words))))
        else:
            return program in _MAILERS
    return False


def _shell_commands(arguments: Sequence[str]) -> list[list[str]]:
    for option, script in zip(arguments, arguments[1:]):
        if _SCRIPT_OPTION.fullmatch(option):
            return [shlex.split(command) for command in _SIMPLE_COMMAND.findall(script.replace("\\\n", ""))]
    return []
