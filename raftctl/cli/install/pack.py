"""`raftctl pack`: writes the single-file build or the Debian package."""

from __future__ import annotations

import argparse
import os
import sys

from raftctl.cli import output
from raftctl.cli.install import debian, old_releases, pyz
from raftctl.config import locate
from raftctl.config.installed_unit import program_of, read_units
from raftctl.util.errors import UsageError
from raftctl.util.exit_status import DONE


def run(options: argparse.Namespace) -> int:
    """Write the file `options.output`. A failed attempt leaves nothing behind."""
    extra = (
        f", with bytecode for Python {sys.version_info[0]}.{sys.version_info[1]}" if options.compile else ""
    )
    if options.deb:
        if options.compile:
            raise UsageError("--compile cannot be used with --deb: the package is for any Python version")
        name = debian.FILE_NAME
        packed = debian.package()
        mode = 0o644
    else:
        name = "raftctl.pyz"
        packed = pyz.archive(compiled=options.compile)
        mode = 0o755
    path = options.output or name
    if os.path.isdir(path):
        raise UsageError(f"{path} is a directory; give a file name: -o {os.path.join(path, name)}")
    if any(os.path.abspath(path) in program_of(unit) for unit in read_units(locate.SYSTEM_UNITS).values()):
        old_releases.refuse({"this host": pyz.read_version(path)}, f"{path} was not replaced")
    output.write_file(path, packed, mode)
    output.report(f"{path}: {len(packed) // 1024} KiB{extra}")
    return DONE
