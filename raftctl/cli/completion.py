"""Shell completion: `completion` prints a shell's script, which calls the hidden command `complete`.

The scripts only forward the words before the cursor, so all shells behave alike and an upgrade does not
change them. `complete` prints one candidate per line, followed by a tab and a description. If it prints
nothing, the shell completes file names.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Callable

from raftctl import actions, client
from raftctl.actions import KeysRequest, StatusRequest
from raftctl.cli import manual, output
from raftctl.cli.commands import COMMANDS, CONFIG, NODE, VISIBLE_COMMANDS, Argument
from raftctl.cli.install import recipe
from raftctl.failover.notify.event_names import EVENTS, OTHER_SCRIPTS
from raftctl.util.errors import RaftctlError
from raftctl.util.exit_status import DONE
from raftctl.util.node_states import STATES

# Keys and names are untrusted, so candidates with shell metacharacters are omitted.
_PLAIN = re.compile(r"[\w@%+=:,./-]+\Z", re.ASCII)
# Short, because the user is waiting at the prompt.
_TIMEOUT_S = 1.0

SCRIPTS = {
    # bash replaces only the text after the last "=" or ":".
    "bash": r"""# raftctl completion bash
_raftctl() {
    local words word
    read -ra words <<< "${COMP_LINE:0:COMP_POINT}x"
    word=${words[-1]%x}
    mapfile -t COMPREPLY < <("${words[0]}" complete -- "${words[@]:1:${#words[@]}-2}" "$word" 2>/dev/null)
    COMPREPLY=("${COMPREPLY[@]%%$'\t'*}")
    COMPREPLY=("${COMPREPLY[@]#"${word%"${word##*[=:]}"}"}")
}
complete -o default -F _raftctl raftctl
""",
    "zsh": r"""#compdef raftctl
_raftctl() {
    local -a found
    found=("${(@f)$("${words[1]}" complete -- "${(@)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null)}")
    found=("${(@)found//:/\\:}")
    found=("${(@)found/$'\t'/:}")
    [[ -n $found ]] && _describe -V raftctl found || _files
}
if [[ ${funcstack[1]} == _raftctl ]]; then _raftctl "$@"; else compdef _raftctl raftctl; fi
""",
    "fish": r"""# raftctl completion fish
function __raftctl_complete
    set -l before (commandline -opc)
    set -l word (commandline -ct)
    command $before[1] complete -- $before[2..-1] "$word" 2>/dev/null
end
complete -c raftctl -f -k -a '(__raftctl_complete)'
""",
}


def run(options: argparse.Namespace) -> int:
    """Print the script for the shell."""
    output.write(SCRIPTS[options.shell].encode())
    return DONE


def complete(options: argparse.Namespace) -> int:
    """Print the completions of the last word."""
    *before, prefix = options.words or [""]
    for word, description in candidates(before, prefix):
        if word.startswith(prefix) and _PLAIN.match(word):
            output.line(f"{word}\t{description}")
    return DONE


def candidates(before: Sequence[str], prefix: str) -> Iterator[tuple[str, str]]:
    """Yield (word, description) for each word that can follow `before`. `prefix` is already typed."""
    if "--" in before:
        return
    words, option, node = _split(before)
    if option:
        yield from _values(option[1], node, prefix)
    elif not words or words[0] in COMMANDS:
        positionals = [settings for flags, settings in _arguments(words) if not flags[0].startswith("-")]
        if not words:
            yield from _commands()
        elif len(words) <= len(positionals):
            yield from _values(positionals[len(words) - 1], node, prefix)
        if prefix.startswith("-") or not positionals:
            yield from (
                (flags[-1], settings["help"])
                for flags, settings in _arguments(words)
                if flags[-1].startswith("--") and settings["help"] != argparse.SUPPRESS
            )


def _split(before: Sequence[str]) -> tuple[list[str], Argument | None, client.Selection]:
    """Return the positional words, the option that still lacks its value, and the options naming a node."""
    node = client.Selection(timeout=_TIMEOUT_S)
    words: list[str] = []
    option: Argument | None = None
    for word in before:
        if option:
            if option == CONFIG:
                node = node._replace(config=word)
            elif option == NODE:
                node = node._replace(node=word)
            option = None
        elif word.startswith("-"):
            option = next(
                (
                    argument
                    for argument in _arguments(words)
                    if word in argument[0] and argument[1].get("action", "append") == "append"
                ),
                None,
            )
        else:
            words.append(word)
    return words, option, node


def _arguments(words: Sequence[str]) -> tuple[Argument, ...]:
    """Return the arguments of the command that `words` begin with, or the global options."""
    known = COMMANDS.get(words[0]) if words else None
    return (*(known.arguments if known else ()), CONFIG, NODE)


def _values(settings: dict[str, Any], node: client.Selection, prefix: str) -> Iterable[tuple[str, str]]:
    """Return the possible values of an argument; none if it is a file or free text."""
    if "choices" in settings:
        return [(choice, settings["help"]) for choice in settings["choices"]]
    find = _COMPLETERS.get(settings.get("metavar", ""))
    try:
        return find(node, prefix) if find else ()
    except RaftctlError:
        return ()  # no daemon, or no permission; a message would garble the prompt


def _commands(*_: object) -> list[tuple[str, str]]:
    return [(name, command.summary) for name, command in VISIBLE_COMMANDS.items()]


def _topics(*_: object) -> list[tuple[str, str]]:
    guides = [(name, guide.summary) for name, guide in manual.GUIDES.items()]
    titles = [(title.split()[0].lower(), title) for title in manual.topics()]
    return [*_commands(), ("topics", "list all topics"), *guides, *titles]


def _states(*_: object) -> list[tuple[str, str]]:
    return [(state.lower(), "state of a node") for state in STATES]


def _events(*_: object) -> list[tuple[str, str]]:
    return [(event.replace(" ", "-"), "event") for event in (*EVENTS, *OTHER_SCRIPTS)]


def _members(node: client.Selection, _: str) -> list[tuple[str, str]]:
    found = client.find_any(node).call(actions.STATUS, StatusRequest(), _TIMEOUT_S).members
    return [(member.name, f"{member.role.value} {member.address}") for member in found]


def _conditions(node: client.Selection, prefix: str) -> list[tuple[str, str]]:
    found = [
        ("leader", "this node knows of a leader"),
        ("quorum", "this node has quorum"),
        *((f"state={state}", "this node is in that state") for state, _ in _states()),
    ]
    if prefix.startswith("m"):
        found += [(f"member={name}", description) for name, description in _members(node, prefix)]
    return found


def _keys(node: client.Selection, prefix: str) -> list[tuple[str, str]]:
    reply = client.find_any(node).call(actions.KEYS, KeysRequest(prefix, stale=True), _TIMEOUT_S)
    return [(key, "key") for key in reply.keys]


# The metavar of an argument → the function that returns its candidates.
_COMPLETERS: dict[str, Callable[[client.Selection, str], list[tuple[str, str]]]] = {
    "TOPIC": _topics,
    "RECIPE": lambda *_: recipe.summaries(),
    "EVENT": _events,
    "S[,S]": _states,
    "CONDITION": _conditions,
    "NAME": _members,
    "KEY": _keys,
    "PREFIX": _keys,
}
