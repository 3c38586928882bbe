#!/usr/bin/env python3
"""Runs raftctl from a checkout: `python3 raftctl.py ...`. The program itself is in the raftctl/ directory.

This file uses old syntax on purpose, so that an unsupported Python reaches the version check.
"""

import os
import sys


def main():
    if sys.version_info < (3, 9):
        return refuse(
            "Python %d.%d is too old; use 3.9 or newer (this is %s); install a newer python3.X,"
            " then see: python3.X %s help interpreter"
            % (sys.version_info[0], sys.version_info[1], sys.executable, sys.argv[0])
        )
    here = os.path.dirname(os.path.realpath(__file__))
    if not os.path.isfile(os.path.join(here, "raftctl", "__init__.py")):
        return refuse(
            "%s is only a launcher, and the raftctl/ directory next to it is missing; to deploy"
            " a single file, run this in the checkout: python3 raftctl.py pack" % os.path.realpath(__file__)
        )
    from raftctl.cli.main import main as run

    return run()


def refuse(reason):
    sys.stderr.write("raftctl: %s\n" % reason)
    return 2


# `import raftctl` may find this file instead of the package, and must have no side effects.
if __name__ == "__main__":
    sys.exit(main())
