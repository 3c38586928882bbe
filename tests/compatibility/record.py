"""Records the formats of this release in tests/compatibility/VERSION/. See tests/README.md."""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE.parents[1])]

from support.recorded import release

from raftctl.version import __version__


def main():
    target = HERE / __version__
    if target.exists():
        sys.exit(f"{target} already exists; the recordings of a release must never change")
    if not release.has_samples(__version__):
        sys.exit(f"add samples for {__version__} to MESSAGES, FILES and HOSTS in tests/support/recorded_*.py")
    release.record(__version__, target)


if __name__ == "__main__":
    main()
