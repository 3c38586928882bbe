"""`python3 tests/soak`: a cluster under steady load, watched for leaks; see `--help`."""

import os
import sys

TESTS = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
sys.path[:0] = [os.path.dirname(TESTS), TESTS]

from soak.command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
