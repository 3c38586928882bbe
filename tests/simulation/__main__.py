"""`python3 tests/simulation`: run, replay and shrink simulations; see `--help`."""

import os
import sys

sys.path[:0] = [os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))),
                os.path.dirname(os.path.dirname(os.path.abspath(__file__)))]

if sys.implementation.name == "pypy":
    # PyPy lacks this name. raftctl reads it at import time, but the simulator never uses it.
    vars(os).setdefault("O_PATH", 0)

from simulation.cli import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
