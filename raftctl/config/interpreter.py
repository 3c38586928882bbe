"""Finds the interpreter of a script, and the files that running the script executes.

A .py or .js file is run by Python or Node.js, and so is an .mjs, .cjs or .ts file without a #! line. Any
other file is run directly if it is executable, and by the interpreter in its #! line if it is not. Programs
are looked up in `search_path`, which defaults to PATH.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import stat
import sys
from collections.abc import Iterator, Sequence
from typing import Callable, NamedTuple

NODE_SUFFIXES = (".js", ".mjs", ".cjs", ".ts")
# The kernel reads this many bytes of a file to find its interpreter (execve(2)).
_HEAD_SIZE = 256
# A service has systemd's PATH, not that of a login shell.
INSTALL_HINT = "install it in /usr/bin or /usr/local/bin"
# An interpreter may itself be a script, and scripts may name each other in a loop.
_MAX_NESTING = 12
_SCRIPT_NAME = re.compile(r"/\w[\w./@+-]*\.(sh|bash|py|pl|rb|php|[mc]?js|ts|lua|tcl)")
# What separates the words of a shell command, roughly.
_SEPARATORS = re.compile(r"""[\s;&|()`'"]+""")


class _Syntax(NamedTuple):
    """Patterns for the options of an interpreter that replace its script, and for those that take a path."""

    inline: str = ""
    with_path: str = ""


_SHELL = _Syntax("-[a-zA-Z]*c[a-zA-Z]*", "--rcfile|--init-file")
_PYTHON = _Syntax("-[bBdEiIOPqsSuvx]*[cm].*", "-X")
_JAVASCRIPT = _Syntax("-[ep]+|--eval.*|--print|eval", "-r|--require|--import|--loader|--env-file|--config")
# Programs that execute a file given as an argument. Version suffixes are ignored.
_INTERPRETERS = {
    **dict.fromkeys(("ash", "bash", "dash", "ksh", "mksh", "sh", "zsh"), _SHELL),
    **dict.fromkeys(("pypy", "python"), _PYTHON),
    **dict.fromkeys(("bun", "deno", "node", "nodejs"), _JAVASCRIPT),
    "lua": _Syntax(),
    "perl": _Syntax(r"-[\dalnpstTwW]*[eE].*", "-I"),
    "php": _Syntax("-n?[rR]", "-[cdz]"),
    "ruby": _Syntax(r"-[\dalnpsw]*e.*", "-[CIr]"),
    "tclsh": _Syntax(),
}
# Programs whose arguments are another command.
_LAUNCHERS = ("busybox", "env")
# Programs that usually run their arguments as another user, on another host or in a container.
# `su -c` does not.
_DELEGATES = ("docker", "docker-compose", "kubectl", "podman", "runuser", "setpriv", "ssh", "su")
_SUDO_USER_OPTION = re.compile("-[a-zA-Z]*u|--user")
# Each is a cause and its fix.
_IS_UTF16 = "it is saved as UTF-16", "save it as UTF-8 without a byte order mark, and with Unix line endings"
_HAS_CR = "its lines end with CR, which a shell takes for text", "save it with Unix line endings"


class NoInterpreter(ValueError):
    """The interpreter that a script names does not exist. `name` is as in its #! line."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(f"its interpreter {name} {problem}")
        self.name = name


def read_interpreter(script: str, search_path: str | None = None) -> list[str]:
    """Return the interpreter in the #! line of `script`, and its argument if there is one.

    Returns [] for a binary program. Raises `NoInterpreter` if the interpreter does not exist, and another
    `ValueError` for a file that the kernel would not execute.
    """
    head = _read_head(script)
    if b"\0" in head:
        return []
    if head[:2] != b"#!":
        if not head.strip():
            raise ValueError("it is empty")
        if head.startswith(b"\xef\xbb\xbf"):
            raise ValueError("a byte order mark hides its #! line; save it without one")
        if head.lstrip().startswith(b"#!"):
            raise ValueError("its #! line must come first; remove the whitespace before it")
        raise ValueError("it has no #! line; add one, such as #!/bin/sh")
    if head.split(b"\n")[0].endswith(b"\r"):
        raise ValueError(
            "it has Windows line endings (CR LF), which break its #! line; convert it with: "
            "sed -i 's/\\r$//' FILE"
        )
    argv = _parse_shebang(head)
    if not argv:
        raise ValueError("its #! line names no interpreter")
    if "/" not in argv[0] or shutil.which(argv[0]) is None:
        raise NoInterpreter(argv[0], "does not exist; install it, or fix the #! line")
    program = _env_program(argv)
    if program and shutil.which(program, path=search_path) is None:
        raise NoInterpreter(program, f"is not in PATH; {INSTALL_HINT}, or use its full path")
    return argv


def _read_head(script: str) -> bytes:
    # Opening a FIFO blocks, and opening a device may do anything, such as arm a watchdog. O_PATH opens
    # neither, and keeps the file from being swapped while root examines the script of a non-root service.
    pinned = os.open(script, os.O_PATH)
    try:
        if not stat.S_ISREG(os.fstat(pinned).st_mode):
            raise ValueError("not a regular file")
        with open(f"/proc/self/fd/{pinned}", "rb") as file:
            return file.read(_HEAD_SIZE)
    except OSError as error:
        error.filename = script
        raise
    finally:
        os.close(pinned)


def is_executable_script(path: str, may_open: Callable[[str], bool]) -> bool:
    """Return True for an executable file that has a #! line, or is run by Python or Node.js."""
    head = _peek(path, may_open) if os.access(path, os.X_OK) else b""
    return head[:2] == b"#!" or (bool(head) and path.endswith((".py", *NODE_SUFFIXES)))


def find_garbled(
    argv: Sequence[str], search_path: str | None, may_open: Callable[[str], bool]
) -> Iterator[tuple[str, str, str]]:
    """Yield each of the `executed_files` that is saved in a form that breaks it, the cause and the fix."""
    files = executed_files(argv[0], argv[1:], search_path, may_open)
    files += filter(_SCRIPT_NAME.fullmatch, wrapped_files(argv, search_path, may_open))
    if any(_program_name(word) == "perl" for word in argv):
        del files[1:]  # Perl reads UTF-16
    for path in dict.fromkeys(files):
        head = _peek(path, may_open)
        if _is_utf16(head):
            yield path, *_IS_UTF16
        # `read_interpreter` refuses this in the program itself. Later lines may need a CR, as in a request.
        elif path != argv[0] and path.endswith((".sh", ".bash")) and b"\r" in head.split(b"\n")[0]:
            yield path, *_HAS_CR


def _peek(path: str, may_open: Callable[[str], bool]) -> bytes:
    try:
        return _read_head(path) if may_open(path) else b""
    except (OSError, ValueError):
        return b""  # `script_argv` or the run itself reports the problem


def _is_utf16(head: bytes) -> bool:
    # A binary program has NULs in any encoding.
    return b"\0" in head and "\0" not in head.decode(json.detect_encoding(head), "replace")


def _parse_shebang(head: bytes) -> list[str]:
    line = re.match(rb"#!([^\n\0]*)", head)
    return os.fsdecode(line[1].strip()).split(None, 1) if line else []


def _env_program(argv: list[str]) -> str:
    """Return the program that an env(1) #! line runs, or "" for any other line or unknown options."""
    if os.path.basename(argv[0]) != "env" or len(argv) == 1:
        return ""
    if argv[1][:2] == "-S":
        return next((arg for arg in argv[1][2:].split() if "=" not in arg and arg[0] != "-"), "")
    return "" if argv[1][0] == "-" or "=" in argv[1] else argv[1]


def executed_files(
    script: str, arguments: Sequence[str], search_path: str | None, may_open: Callable[[str], bool]
) -> list[str]:
    """Return the absolute paths that running `script` with `arguments` executes, whatever is there now.

    These are the script, its interpreters and, if `script` is itself an interpreter, the script among its
    arguments. A file is read only if `may_open` accepts its path. May block.
    """

    def visit(argv: Sequence[str], depth: int) -> Iterator[str]:
        if not argv or depth > _MAX_NESTING:
            return
        if path := _look_up(argv[0], search_path):
            yield path
            yield from visit(_parse_shebang(_peek(path, may_open)), depth + 1)
        name = _program_name(argv[0])
        if name in _LAUNCHERS:
            yield from visit(_launched_command(argv[1:]), depth + 1)
        elif name in _INTERPRETERS:
            yield from map(_from_root, _script_arguments(_INTERPRETERS[name], argv[1:]))

    # The Python of a .py file is the daemon's own, which is checked with the program.
    first = (
        [] if script.endswith(".py") else ["node"] if _is_for_node(script, may_open) else [script, *arguments]
    )
    found = [script, *visit(first, 0)]
    if _program_name(script) in (*_INTERPRETERS, *_LAUNCHERS):
        # A command or module may run a script that it is given, as in `python3 -m pdb FILE.py`. Only the name
        # decides: a monitor must not be refused as soon as the data file that it reads exists.
        paths = filter(os.path.isabs, _until_delegated(arguments))
        found += filter(_SCRIPT_NAME.fullmatch, itertools.islice(paths, 1))
    return list(dict.fromkeys(found))


def _is_for_node(script: str, may_open: Callable[[str], bool]) -> bool:
    # The #! line of the other kinds may choose another runtime, such as Deno.
    return script.endswith(".js") or (script.endswith(NODE_SUFFIXES) and _peek(script, may_open)[:2] != b"#!")


def _program_name(path: str) -> str:
    return os.path.basename(path).rstrip("0123456789.")


def _from_root(path: str) -> str:
    return os.path.join("/", path)  # hooks run in /


def _look_up(program: str, search_path: str | None) -> str | None:
    """Return the path that execvp(3) would run now for `program`, or None if it is not in the search path."""
    if "/" in program:
        return _from_root(program)
    directories = os.get_exec_path() if search_path is None else search_path.split(":")
    return shutil.which(program, path=":".join(map(_from_root, directories)))


def _until_delegated(words: Sequence[str]) -> Sequence[str]:
    """Return the words of a command line before the first program that runs the rest as someone else."""
    for index, name in enumerate(map(os.path.basename, words)):
        if name in _DELEGATES or (name == "sudo" and any(map(_SUDO_USER_OPTION.match, words[index:]))):
            return words[:index]
    return words


def _launched_command(arguments: Sequence[str]) -> list[str]:
    """Return the command that follows the options and variables of env(1)."""
    words = list(arguments)
    while words and (words[0].startswith("-") or "=" in words[0]):
        option = words.pop(0)
        if option in ("-u", "--unset", "-C", "--chdir"):
            del words[:1]
        elif option == "-S" and words:
            words[:1] = words[0].split()
        elif option.startswith("-S"):
            words[:0] = option[2:].split()
    return words


def _script_arguments(syntax: _Syntax, arguments: Sequence[str]) -> Iterator[str]:
    """Yield an interpreter's script, and the values of the options before it, which may name code too.

    Only the words decide, because another user may control which files exist at this moment.
    """
    for index, argument in enumerate(arguments):
        previous = arguments[index - 1] if index else ""
        if re.fullmatch(syntax.inline, argument, re.DOTALL):
            command = next((each for each in arguments[index + 1 :] if not each.startswith("-")), "")
            if syntax is _SHELL and not _SEPARATORS.search(command):
                yield command  # as in `sh -c /opt/app/up.sh`
            return
        if syntax.with_path and (attached := re.fullmatch(f"(?:{syntax.with_path})=?(/.*)", argument)):
            yield attached[1]
        if argument.startswith(("-", "+")) or argument in ("run", os.devnull):  # as in `deno run`
            continue
        yield argument
        may_be_value = previous.startswith(("-", "+")) and "/" not in argument  # as in `-o pipefail`
        if not (may_be_value or (previous and re.fullmatch(syntax.with_path, previous))):
            return


def wrapped_files(argv: Sequence[str], search_path: str | None, may_open: Callable[[str], bool]) -> list[str]:
    """Guess which files `argv` executes as this user, also through a wrapper such as `sh -c` or `timeout`."""
    words = [argv[0]]
    for argument in argv[1:]:
        words += [argument] if os.path.isfile(argument) else _SEPARATORS.split(argument)
    local = _until_delegated(words)
    commands = [_until_delegated(argv), *(local[index:] for index in range(1, len(local)))]
    found = []
    for word, *arguments in filter(None, commands):
        program = shutil.which(_from_root(word) if "/" in word else word, path=search_path)
        if program and os.path.isfile(program):  # a socket has execute permission too
            found += executed_files(program, arguments, search_path, may_open)
            if _program_name(program) in _INTERPRETERS:  # as in `sh -c '. $0' FILE`
                found += itertools.islice(filter(os.path.isfile, map(_from_root, arguments)), 1)
    return list(dict.fromkeys(found))


def script_argv(script: str, arguments: list[str], search_path: str | None = None) -> list[str]:
    """Return the argv that runs `script` with `arguments`; raise `OSError` or `ValueError` if none does."""
    if script.endswith(".py"):
        return [sys.executable, script] + arguments
    if _is_for_node(script, bool):
        return ["node", script] + arguments
    is_executable = os.access(script, os.X_OK)
    try:
        argv = read_interpreter(script, search_path)
    except PermissionError:
        if not is_executable:
            raise
        argv = []  # an executable program need not be readable
    if is_executable:
        return [script] + arguments
    if not argv:
        is_utf16 = _is_utf16(_read_head(script))
        raise ValueError("; ".join(_IS_UTF16) if is_utf16 else "it is not executable; fix it with chmod +x")
    return argv + [script] + arguments
