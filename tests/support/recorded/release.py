"""Writes the samples of a release as its directory in tests/compatibility/."""

import io
import json
import tarfile
import tempfile
from pathlib import Path

from raftctl.failover.journal import encode_journal
from raftctl.net import frames
from support.recorded import data as recorded_data
from support.recorded import host, json_records
from support.recorded.messages import MESSAGES


def _pack_data_directory(version):
    """Return the data directory as a compressed archive, because its log is preallocated."""
    packed = io.BytesIO()
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(fileobj=packed, mode="w:gz") as archive:
        data = Path(scratch, "data")
        recorded_data.write_data_directory(data, recorded_data.FILES[version])
        for path in sorted(filter(Path.is_file, data.rglob("*"))):
            # A new `TarInfo` has no owner or time from this machine.
            member = tarfile.TarInfo(str(path.relative_to(data)))
            member.size = path.stat().st_size
            archive.addfile(member, io.BytesIO(path.read_bytes()))
    return packed.getvalue()


def has_samples(version):
    return all(version in samples for samples in (MESSAGES, recorded_data.FILES, host.HOSTS))


def record(version, target):
    """Create the directory `target`, with the samples of `version` as the current code writes them."""
    lines = [
        f"{name} {frames.encode(sample.kind, sample.encode(sample.value))!r}\n"
        for name, sample in MESSAGES[version].items()
    ]
    files = {
        "data.tar.gz": _pack_data_directory(version),
        "backup.bin": recorded_data.encode_backup(),
        "resources.json": encode_journal(recorded_data.FILES[version].journal),
        "messages.txt": "".join(lines).encode(),
        "codes.json": json.dumps(json_records.find_codes(), indent=1).encode() + b"\n",
        "records.txt": b"".join(json_records.make_lines()),
        **{f"host/{name}": content for name, content in host.make_files(version).items()},
    }
    for name, content in files.items():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_bytes(content)
