"""Records the formats of this release in tests/compatibility/VERSION/. See tests/README.md."""

import io
import json
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE.parents[1])]

from support import recorded_data, recorded_host, recorded_json
from support.recorded_messages import MESSAGES

from raftctl.failover.journal import encode_journal
from raftctl.net import frames
from raftctl.version import __version__


def pack_data_directory():
    """Return the data directory as a compressed archive, because its log is preallocated."""
    packed = io.BytesIO()
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(fileobj=packed, mode="w:gz") as archive:
        data = Path(scratch, "data")
        recorded_data.write_data_directory(data, recorded_data.FILES[__version__])
        for path in sorted(filter(Path.is_file, data.rglob("*"))):
            # A new `TarInfo` has no owner or time from this machine.
            member = tarfile.TarInfo(str(path.relative_to(data)))
            member.size = path.stat().st_size
            archive.addfile(member, io.BytesIO(path.read_bytes()))
    return packed.getvalue()


def main():
    target = HERE / __version__
    if target.exists():
        sys.exit(f"{target} already exists; the recordings of a release must never change")
    if __version__ not in MESSAGES or __version__ not in recorded_data.FILES:
        sys.exit(f"add samples for {__version__} to MESSAGES and FILES in tests/support/recorded_*.py")
    lines = [
        f"{name} {frames.encode(sample.kind, sample.encode(sample.value))!r}\n"
        for name, sample in MESSAGES[__version__].items()
    ]
    files = {
        "data.tar.gz": pack_data_directory(),
        "backup.bin": recorded_data.encode_backup(),
        "resources.json": encode_journal(recorded_data.FILES[__version__].journal),
        "messages.txt": "".join(lines).encode(),
        "codes.json": json.dumps(recorded_json.find_codes(), indent=1).encode() + b"\n",
        "records.txt": b"".join(recorded_json.make_lines()),
        **{f"host/{name}": content for name, content in recorded_host.make_files().items()},
    }
    for name, content in files.items():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_bytes(content)


if __name__ == "__main__":
    main()
