"""Reads from the text of the `leader` and `follower` hooks which systemd units they start and stop (P6.19).

A *hook unit* is one that `leader` starts and `follower` stops. The scripts may be in any language, because
only their `systemctl` and `service` commands are read, as a line for a shell or as a list of arguments. A
unit that was wrongly taken for a hook unit could not run on a standby, so any doubt leaves it alone.
"""

from __future__ import annotations

import collections
import enum
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftctl.failover.units.status import is_mount

_COMMENT = re.compile(
    r'^[ \t]*(?:(?:#|//)[^\n]*|/\*.*?(?:\*/|\Z)|""".*?(?:"""|\Z))|(?<=[ \t])(?:#|//)[ \t][^\n]*',
    re.MULTILINE | re.DOTALL,
)
_ASSIGNMENT = re.compile(r"(?<![\w$.-])(\w+)(?:[ \t]*\+?=(?!=)|[ \t]+in(?= ))[ \t]*([^\n;]{0,500})")
_CONSTANT = re.compile(r"""(["'])([\w@.:/ -]+)\1[ \t]*|([\w@.:/ -]+)""")
_REFERENCE = re.compile(r"\$?\{(\w+)\}|\$(\w+)")
_PROGRAM = re.compile(r"(?<![\w.@-])(systemctl|service)(?![\w.@-])")
_LIST = re.compile(r"""["'`]\s*,\s*\[?([^\])]{0,2000})""")
_WORD = re.compile(r"""[ \t]+(?!\d*[<>])(["']?)([^\s"'`;&|<>)]+)\1""")
# These match the text before a command that is only a message, or runs on another host or in a container.
_MESSAGE = re.compile(
    r"(?<![\w./$-])(?:(?:echo|printf?|log\w*)\b(?![\w./-]*=)|console\.)[^;&|\n]*\Z"
    r"""|["'`](?!(?:sudo|timeout|exec|env|nice)\b)[A-Za-z][^"'`;&|\n]* \Z"""
)
_REMOTE = re.compile(r"""(?<![\w.$-])(?:ssh|docker|podman|kubectl|lxc|incus|pct)[ "'][^\n]*\Z""")
_START_WORD = re.compile(r"""(?<=[ "'])(?:re)?start(?=["';]|$| (?![=+*/-] ))""", re.MULTILINE)
_BRANCH = re.compile(r"(?<![\w.$-])(?:(?:el)?if|else|except|catch|unless)\b|\|\|")
# These conditions only skip a stop that is needless, or select the event.
_HARMLESS = re.compile(r"is-active|\bstatus\b|pgrep|pidof|__name__|require\.main|RAFTCTL_EVENT")
_OPT_OUT = "raftctl: no hook units"
_OTHER_MANAGER = re.compile(r"--user|--host.*|--machine.*|-[HM].*")
_NAME = re.compile(r"\w(?:[\w@.:-]{0,200}\w)?")
_SUFFIXES = (".service", ".target", ".socket", ".timer", ".path", ".mount")
_UNKNOWN = "$"
_CONTEXT_LIMIT = 4000
_UNIT_LIMIT = 100
# No hook has this many commands. They would take seconds to read.
_COMMAND_LIMIT = 1000


class _Effect(enum.Enum):
    START = enum.auto()
    STOP = enum.auto()
    UNKNOWN = enum.auto()


_EFFECTS = {
    **dict.fromkeys(("start", "restart", "try-restart", "condrestart", "force-reload"), _Effect.START),
    **dict.fromkeys(("reload-or-restart", "try-reload-or-restart", "enable --now"), _Effect.START),
    **dict.fromkeys(("stop", "disable --now", "mask --now"), _Effect.STOP),
}


class Doubt(enum.Enum):
    """Why a unit may or may not be a hook unit. `check-config` shows the value."""

    SHARED = "one script serves both events; give each event a script of its own"
    VARIABLE = "a variable hides what systemctl does; write its verb and its units out"
    CONDITIONAL = "the follower hook stops it only under a condition"
    RESTARTED = "the follower hook, or that of another event, may start it again"
    MOUNT = 'it is a mount; list it in "services" instead'


class HookUnits(NamedTuple):
    """The hook units, and the units whose role is in doubt. Among the latter, "" is one without a name."""

    names: tuple[str, ...] = ()
    doubts: tuple[tuple[str, Doubt], ...] = ()


class _Command(NamedTuple):
    """What a command does to one `unit`, which is "" if it has no literal name."""

    effect: _Effect
    unit: str
    is_local: bool = True  # it is not a message, and runs on this host
    is_conditional: bool = False


def find_units(leader: Sequence[str], follower: Sequence[str], others: Sequence[str] = ()) -> HookUnits:
    """Return the units of the hooks with these texts: the command line, and each script that it runs.

    `others` are the texts of the other events' hooks.

    >>> find_units(["systemctl start app"], ['run(["systemctl", "stop", "app.service"])'])
    HookUnits(names=('app.service',), doubts=())
    >>> find_units(["systemctl start app"], ["systemctl stop app; systemctl start app"])
    HookUnits(names=(), doubts=())
    """
    is_huge = sum(len(_PROGRAM.findall(text)) for text in (*leader, *follower, *others)) > _COMMAND_LIMIT
    if is_huge or any(_OPT_OUT in text for text in (*leader, *follower)):
        return HookUnits()
    led = [each for each in _find_commands(leader) if each.is_local and each.effect is not _Effect.STOP]
    followed = _find_commands(follower)
    restarts = _started(
        [each for each in _find_commands([text for text in follower if text not in leader]) if each.is_local]
    )
    elsewhere = _started(_find_commands(others))
    has_other_start = any(map(_has_other_start, follower))
    verdicts: dict[str, Doubt | None] = {}
    for unit in list(dict.fromkeys(each.unit for each in led))[:_UNIT_LIMIT]:
        about = [each for each in followed if each.unit in (unit, "")]
        stops = [each for each in about if each.is_local and each.effect is not _Effect.START]
        if not stops or (unit and unit in restarts):
            continue
        named = [each for each in stops if each.unit and each.effect is _Effect.STOP]
        is_hidden = any(each.effect is _Effect.UNKNOWN or each[:2] == (_Effect.START, "") for each in about)
        if is_hidden or not (named and unit in _started(led)):
            verdicts[unit] = Doubt.VARIABLE
        elif unit in _started(about):
            verdicts[unit] = Doubt.SHARED if any(text in leader for text in follower) else Doubt.RESTARTED
        elif has_other_start or unit in elsewhere:
            verdicts[unit] = Doubt.RESTARTED
        elif all(each.is_conditional for each in named):
            verdicts[unit] = Doubt.CONDITIONAL
        else:
            verdicts[unit] = Doubt.MOUNT if is_mount(unit) else None
    names = tuple(unit for unit, doubt in verdicts.items() if doubt is None)
    return HookUnits(names, tuple((unit, doubt) for unit, doubt in verdicts.items() if doubt))


def _started(commands: Sequence[_Command]) -> list[str]:
    return [each.unit for each in commands if each.effect is _Effect.START]


def _has_other_start(text: str) -> bool:
    """Return True if `text` starts something by other means, such as an init script or pg_ctlcluster."""
    text = strip_comments(text)
    befores = (text[max(word.start() - 200, 0) : word.start()] for word in _START_WORD.finditer(text))
    commands = (re.split(r"[;&|\n](?!\s*[\"'])", before)[-1] for before in befores)
    return any(not (_PROGRAM.search(each) or _MESSAGE.search(each)) for each in commands)


def _is_conditional(before: str) -> bool:
    """Return True if the command that follows `before` is in a branch, as far as the indentation shows."""
    *lines, own = before.split("\n")
    enclosing = [re.split(r"\bfi\b", own)[-1]]
    depth = len(own) - len(own.lstrip())
    for line in reversed(lines):
        if line.strip() and len(line) - len(line.lstrip()) < depth:
            depth = len(line) - len(line.lstrip())
            enclosing.append(line)
    # `A || true; B` runs B in any case.
    conditions = (re.sub(r"\|\|[^;{]*;", "", line) for line in enclosing)
    return any(_BRANCH.search(each) and not _HARMLESS.search(each) for each in conditions)


def strip_comments(text: str) -> str:
    return _COMMENT.sub("", text.replace("\r\n", "\n")).replace("\\\n", " ")


def _find_commands(texts: Sequence[str]) -> list[_Command]:
    return list(dict.fromkeys(each for text in texts for each in _read_commands(text)))


def _read_commands(text: str) -> Iterator[_Command]:
    text = strip_comments(text)
    constants = _find_constants(text)
    text = _REFERENCE.sub(lambda found: constants.get(found[1] or found[2], _UNKNOWN), text)
    # A quoted list of units has become several words.
    text = re.sub(r'(?<=(?:start| stop) )"([\w@.:-]+(?: [\w@.:-]+)+)"', r"\1", text)
    for program in _PROGRAM.finditer(text):
        words = _read_arguments(text, program.end(), constants)
        if any(map(_OTHER_MANAGER.fullmatch, words)):
            continue
        operands = [word for word in words if not word.startswith("-")]
        if program[1] == "service":
            # The word is too common to mean a command without a verb after it.
            operands = operands[1::-1] if len(operands) == 2 and operands[1] in (*_EFFECTS, _UNKNOWN) else []
        verb, *units = operands or ["none"]
        effect = _EFFECTS.get(verb) or _EFFECTS.get(f"{verb} --now" if "--now" in words else "")
        if effect or not _NAME.fullmatch(verb):
            before = text[max(program.start() - _CONTEXT_LIMIT, 0) : program.start()]
            is_local = not (_MESSAGE.search(before[-200:]) or _REMOTE.search(before[-200:]))
            is_conditional = _is_conditional(before)
            for unit in units or [""]:
                yield _Command(effect or _Effect.UNKNOWN, _full_name(unit), is_local, is_conditional)


def _find_constants(text: str) -> dict[str, str]:
    """Return the variables that get one literal value, or go through one list of them."""
    assignments = _ASSIGNMENT.findall(text)
    counts = collections.Counter(name for name, _ in assignments)
    literals = ((name, _CONSTANT.fullmatch(value)) for name, value in assignments if counts[name] == 1)
    return {name: found[2] or found[3] for name, found in literals if found}


def _read_arguments(text: str, at: int, constants: dict[str, str]) -> list[str]:
    if listed := _LIST.match(text, at):
        items = filter(None, map(str.strip, listed[1].split(",")))
        return [item[1:-1] if item[0] in "\"'`" else constants.get(item, _UNKNOWN) for item in items]
    words: list[str] = []
    while len(words) < 2 * _UNIT_LIMIT and (word := _WORD.match(text, at)):
        words.append(word[2])
        at = word.end()
    return words


def _full_name(word: str) -> str:
    if not _NAME.fullmatch(word):
        return ""
    return word if word.endswith(_SUFFIXES) else f"{word}.service"
