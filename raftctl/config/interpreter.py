"""Finds the interpreter of a script, and the files that running the script executes.

A .py or .js file is run by Python or Node.js. Any other file is run directly if it is executable, and by the
interpreter in its #! line if it is not. Programs are looked up in `search_path`, which defaults to PATH.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import sys
from collections.abc import Sequence

# The kernel reads this many bytes of a file to find its interpreter (execve(2)).
_HEAD_SIZE = 256
# Programs that execute a file given as an argument. Version suffixes are ignored.
_INTERPRETERS = (
    "ash",
    "bash",
    "bun",
    "busybox",
    "dash",
    "deno",
    "env",
    "ksh",
    "lua",
    "mksh",
    "node",
    "nodejs",
    "perl",
    "php",
    "pypy",
    "python",
    "ruby",
    "sh",
    "tclsh",
    "zsh",
)
# What separates the words of a shell command, roughly.
_SEPARATORS = re.compile(r"""[\s;&|()`'"]+""")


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
    # Opening a FIFO blocks, and opening a device may do anything, such as arm a watchdog.
    if not stat.S_ISREG(os.stat(script).st_mode):
        raise ValueError("not a regular file")
    with open(script, "rb") as file:
        head = file.read(_HEAD_SIZE)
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
    first = head.split(b"\n")[0]
    if first[-1:] == b"\r":
        raise ValueError(
            "it has Windows line endings (CR LF), which break its #! line; convert it with: "
            "sed -i 's/\\r$//' FILE"
        )
    argv = os.fsdecode(first[2:].strip()).split(None, 1)
    if not argv:
        raise ValueError("its #! line names no interpreter")
    if "/" not in argv[0] or shutil.which(argv[0]) is None:
        raise NoInterpreter(argv[0], "does not exist; install it, or fix the #! line")
    program = _env_program(argv)
    if program and shutil.which(program, path=search_path) is None:
        raise NoInterpreter(program, "is not in PATH; install it, or use its full path")
    return argv


def _env_program(argv: list[str]) -> str:
    """Return the program that an env(1) #! line runs, or "" for any other line or unknown options."""
    if os.path.basename(argv[0]) != "env" or len(argv) == 1:
        return ""
    if argv[1][:2] == "-S":
        return next((arg for arg in argv[1][2:].split() if "=" not in arg and arg[0] != "-"), "")
    return "" if argv[1][0] == "-" or "=" in argv[1] else argv[1]


def executed_files(script: str, arguments: Sequence[str], search_path: str | None = None) -> list[str]:
    """Return the files that running `script` with `arguments` executes.

    These are the script, the interpreter in its #! line and, if `script` is itself an interpreter, the first
    argument that is a file.
    """
    found = [script]
    try:
        argv = read_interpreter(script, search_path)
    except (OSError, ValueError):
        argv = []  # `script_argv` reports the problem
    if argv:
        found += filter(
            None, (shutil.which(name, path=search_path) for name in (argv[0], _env_program(argv)))
        )
    if os.path.basename(script).rstrip("0123456789.") in _INTERPRETERS:
        # Hooks run in /, so relative paths start there.
        files = (os.path.join("/", arg) for arg in arguments if arg[:1] != "-")
        found += [file for file in files if os.path.isfile(file)][:1]
    return found


def wrapped_files(arguments: Sequence[str], search_path: str | None = None) -> list[str]:
    """Guess which files a wrapper such as `sh -c`, `timeout` or `env` executes, given its `arguments`."""
    words = [
        word
        for argument in arguments
        for word in ([argument] if os.path.isfile(argument) else _SEPARATORS.split(argument))
    ]
    found = []
    for index, word in enumerate(words):
        program = shutil.which(os.path.join("/", word) if "/" in word else word, path=search_path)
        if program and os.path.isfile(program):  # a socket has execute permission too
            found += executed_files(program, words[index + 1 :], search_path)
    return list(dict.fromkeys(found))


def script_argv(script: str, arguments: list[str], search_path: str | None = None) -> list[str]:
    """Return the argv that runs `script` with `arguments`; raise `OSError` or `ValueError` if none does."""
    extension = os.path.splitext(script)[1]
    if extension == ".py":
        return [sys.executable, script] + arguments
    if extension == ".js":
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
        raise ValueError("it is not executable; fix it with chmod +x")
    return argv + [script] + arguments
