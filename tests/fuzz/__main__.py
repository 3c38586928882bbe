"""`python3 tests/fuzz`: see --help."""

import os
import sys

sys.path[:0] = [
    os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))),
    os.path.dirname(os.path.dirname(os.path.abspath(__file__))),
]

from fuzz.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
