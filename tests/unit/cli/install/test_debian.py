"""`pack --deb` builds a reproducible package that Debian's tools accept."""

import gzip
import hashlib
import io
import os
import shutil
import subprocess
import sys
import tarfile

import pytest
from support.packing import NEW, run
from support.paths import TOP

from raftctl.cli.install import debian, pyz
from raftctl.version import __version__

WRITE = "import sys; from raftctl.cli.install.debian import package; sys.stdout.buffer.write(package())"


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    path = tmp_path_factory.mktemp("debian") / debian.FILE_NAME
    done = run(sys.executable, TOP / "raftctl.py", "pack", "--deb", cwd=path.parent)
    assert (done.returncode, done.stdout) == (0, b"")
    return path


def members(package):
    """Return name → content of an ar archive, see ar(5)."""
    found = {}
    rest = package.read_bytes()[8:]
    while rest:
        size = int(rest[48:58])
        found[rest[:16].decode().strip()] = rest[60 : 60 + size]
        rest = rest[60 + size + size % 2 :]
    return found


def unpack(compressed):
    with tarfile.open(fileobj=io.BytesIO(compressed)) as archive:
        return {
            entry.name: (entry.mode, archive.extractfile(entry).read()) for entry in archive if entry.isfile()
        }


def installed(package):
    """Return name → digest of the uncompressed content, because compression varies between Pythons."""
    return {
        name: hashlib.sha256(gzip.decompress(content) if name.endswith(".gz") else content).digest()
        for name, (_, content) in unpack(members(package)["data.tar.gz"]).items()
    }


@pytest.mark.slow
def test_package_contains_program_pages_and_completions(package):
    parts = members(package)
    assert list(parts) == ["debian-binary", "control.tar.gz", "data.tar.gz"]
    files = unpack(parts["data.tar.gz"])
    assert files.pop("./usr/bin/raftctl") == (0o755, pyz.archive(compiled=False))
    assert {mode for mode, _ in files.values()} == {0o644}
    for path in TOP.glob("man/*.[1-9]"):
        name = f"./usr/share/man/man{path.name[-1]}/{path.name}.gz"
        assert gzip.decompress(files[name][1]) == path.read_bytes()
    assert {
        "./usr/share/bash-completion/completions/raftctl",
        "./usr/share/zsh/vendor-completions/_raftctl",
        "./usr/share/fish/vendor_completions.d/raftctl.fish",
    } <= set(files)
    version = __version__.replace(".dev", "~dev")
    assert f"\nVersion: {version}\n" in unpack(parts["control.tar.gz"])["./control"][1].decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    "version",
    sorted({min(NEW), max(NEW)})
    if NEW
    else [pytest.param(None, marks=pytest.mark.skip("no other Python here"))],
)
def test_every_python_packages_the_same_files(package, version, tmp_path):
    done = run(NEW[version], "-c", WRITE, cwd=tmp_path, path=TOP)
    assert done.stderr == b""
    (tmp_path / "other.deb").write_bytes(done.stdout)
    assert installed(tmp_path / "other.deb") == installed(package)


@pytest.mark.slow
def test_the_packed_file_writes_the_same_package(package, tmp_path):
    (tmp_path / "raftctl.pyz").write_bytes(pyz.archive(compiled=False))
    done = run(sys.executable, "-c", WRITE, cwd=tmp_path, path="raftctl.pyz")
    assert (done.stdout == package.read_bytes(), done.stderr) == (True, b"")


@pytest.mark.slow
def test_lintian_finds_nothing_wrong(package):
    if shutil.which("lintian") is None:
        pytest.skip("lintian is not installed; on Debian: apt-get install lintian")
    done = subprocess.run(
        ["lintian", "--allow-root", "--fail-on", "warning", package],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "")


@pytest.mark.slow
def test_dpkg_unpacks_it(package, tmp_path):
    """Only extract it: the maintainer scripts would change this host."""
    if shutil.which("dpkg") is None or os.geteuid() != 0:
        pytest.skip("needs dpkg, and root")
    (tmp_path / "var/lib/dpkg/info").mkdir(parents=True)
    (tmp_path / "var/lib/dpkg/updates").mkdir()
    (tmp_path / "var/lib/dpkg/status").touch()
    dpkg = [
        "dpkg",
        f"--root={tmp_path}",
        "--force-depends",
        "--force-not-root",
        "--force-script-chrootless",
        "--log=/dev/null",
    ]
    done = subprocess.run(
        [*dpkg, "--unpack", package], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert (tmp_path / "usr/bin/raftctl").read_bytes() == pyz.archive(compiled=False)
    message = run(sys.executable, tmp_path / "usr/bin/raftctl", "--version", cwd="/").stdout.decode()
    assert message == f"{__version__}\n"


@pytest.mark.parametrize(("dry_run", "removal", "status"), [(1, 1, 0), (0, 0, 0), (0, 1, 1), (0, 6, 6)])
def test_the_package_is_removed_only_if_no_service_is_left(tmp_path, dry_run, removal, status):
    fake = f"raftctl() {{ case $* in *--dry-run) return {dry_run};; *) return {removal};; esac; }}\n"
    script = fake + debian._SCRIPTS["prerm"].replace("/run/systemd/system", str(tmp_path))
    assert (
        subprocess.run(["sh", "-c", script, "prerm", "remove"], timeout=60, check=False).returncode == status
    )


@pytest.mark.parametrize(("policy", "restarts"), [(None, True), (0, True), (104, True), (101, False)])
def test_an_upgrade_obeys_the_policy_for_restarts(tmp_path, policy, restarts):
    if policy is not None:
        (tmp_path / "policy-rc.d").write_text(
            f'#!/bin/sh\n[ "$*" = "raftctl.service restart" ] && exit {policy}\n'
        )
        (tmp_path / "policy-rc.d").chmod(0o755)
    script = "getent() { :; }; raftctl() { echo $1; }\n" + debian._SCRIPTS["postinst"]
    script = script.replace("/run/systemd/system", ".").replace("/usr/sbin/policy", "./policy")
    done = run("sh", "-c", script, "postinst", "configure", "2.0.0", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (0, b"svcrestart\n" * restarts)


@pytest.mark.skipif(not shutil.which("dpkg"), reason="needs dpkg")
@pytest.mark.parametrize(
    ("arguments", "status"), [(["install"], 0), (["upgrade", "2.0.0"], 0), (["upgrade", "1.6.19"], 1)]
)
def test_the_package_does_not_replace_a_release_that_is_too_old(tmp_path, arguments, status):
    command = ["sh", "-c", debian._SCRIPTS["preinst"], "preinst", *arguments]
    done = subprocess.run(command, capture_output=True, timeout=60, check=False)
    assert (done.returncode, b"first upgrade all hosts to 2.0.0" in done.stderr) == (status, bool(status))
