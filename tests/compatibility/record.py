"""Records the formats of this release in tests/compatibility/MAJOR.MINOR/. See tests/README.md."""

import io
import json
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE.parents[1])]

from support import recorded_data
from support.recorded_messages import CODES, MESSAGES

from raftctl.failover.journal import encode_journal
from raftctl.net import frames
from raftctl.version import __version__


def pack_data_directory():
    """Return the data directory as a compressed archive, because its log is preallocated."""
    packed = io.BytesIO()
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(fileobj=packed, mode="w:gz") as archive:
        data = Path(scratch, "data")
        recorded_data.write_data_directory(data)
        for path in sorted(filter(Path.is_file, data.rglob("*"))):
            # A new `TarInfo` has no owner or time from this machine.
            member = tarfile.TarInfo(str(path.relative_to(data)))
            member.size = path.stat().st_size
            archive.addfile(member, io.BytesIO(path.read_bytes()))
    return packed.getvalue()


def main():
    target = HERE / ".".join(__version__.split(".")[:2])
    if target.exists():
        sys.exit(f"{target} already exists; the recordings of a release must never change")
    lines = [
        f"{name} {frames.encode(sample.kind, sample.encode(sample.value))!r}\n"
        for name, sample in MESSAGES.items()
    ]
    codes = {enum.__name__: [member.value for member in enum] for enum in CODES}
    files = {
        "data.tar.gz": pack_data_directory(),
        "backup.bin": recorded_data.encode_backup(),
        "resources.json": encode_journal(recorded_data.JOURNAL),
        "messages.txt": "".join(lines).encode(),
        "codes.json": json.dumps(codes, indent=1).encode() + b"\n",
    }
    target.mkdir()
    for name, content in files.items():
        (target / name).write_bytes(content)


if __name__ == "__main__":
    main()
