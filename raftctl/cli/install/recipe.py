"""`raftctl recipe`: lists the recipes in units/recipes/, or writes out the files of one.

raftctl/README.md describes a recipe's directory, under "Add a recipe".
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re

from raftctl.cli import output
from raftctl.cli.install import pyz
from raftctl.util import fs
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import DONE


def run(options: argparse.Namespace) -> int:
    """Write the files of `options.name` to `options.dir`, or list the recipes."""
    name = options.name
    directory = options.dir
    if name is None:
        output.line("\n".join(output.columns(summaries())))
        return DONE
    files = recipes().get(name)
    if files is None:
        raise UsageError(f'there is no recipe "{name}"; choose from: {", ".join(recipes())}')
    if directory in (None, "-"):
        raise UsageError(f"give a directory for the files, as in: raftctl recipe {name} /root/{name}")
    _write(directory, files)
    output.line(f"wrote to {directory}: {', '.join(files)}")
    output.line(f"before you edit and run {os.path.join(directory, 'setup')}, read: raftctl help {name}")
    return DONE


def recipes() -> dict[str, dict[str, bytes]]:
    """Return the name of each recipe → the name of each of its files → content."""
    found: dict[str, dict[str, bytes]] = {}
    for path, content in sorted(pyz.contents().items()):
        if match := pyz.RECIPE_FILE.match(path):
            found.setdefault(match[1], {})[match[2]] = content
    return found


def summaries() -> list[tuple[str, str]]:
    """Return the name of each recipe, and the comment in the second line of its `setup`."""
    return [(name, files["setup"].decode().split("\n")[1][2:]) for name, files in recipes().items()]


def single_script(name: str) -> str:
    """Return the `setup` of a recipe, with a here-document in place of each other file."""
    files = {file: content.decode() for file, content in recipes()[name].items()}
    setup = re.sub(r"(?m)^HERE=.*\n", "", files["setup"])
    return re.sub(r'(?m)< "\$HERE/(.+)"$', lambda read: f"<<'END'\n{files[read[1]]}END", setup)


def _write(directory: str, files: dict[str, bytes]) -> None:
    """Create all of `files`, or none."""
    path = directory
    try:
        with contextlib.ExitStack() as undo:
            if not os.path.isdir(directory):
                fs.make_directory(directory, 0o755)
                undo.callback(os.rmdir, directory)
            for name, content in files.items():
                path = os.path.join(directory, name)
                output.require_file(path)
                mode = 0o755 if content.startswith(b"#!") else 0o644  # a zipapp or wheel keeps no modes
                with open(fs.open_regular(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                    undo.callback(os.unlink, path)
                    file.write(content)
            undo.pop_all()
    except FileExistsError:
        raise UsageError(f"{path} already exists, so nothing was written; choose another directory") from None
    except OSError as error:
        raise output.not_written(path, error, "choose another directory") from None
