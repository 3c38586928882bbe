"""Builds small Debian guests, and boots them on Debian's own kernels in QEMU, with software emulation.

Packages are unpacked rather than installed, so that building needs no emulation. A guest runs from memory,
has this checkout as `raftctl`, and takes shell commands on its serial console.
"""

import contextlib
import dataclasses
import email
import lzma
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness.hosts import TOP, CannotRun, Failed, expect

CACHE = Path(os.environ.get("LAB_GUESTS_DIR", "/var/cache/raftctl-guests")).resolve()
MIRROR = "http://deb.debian.org/debian"
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
PACKAGES = ("python3", "busybox-static", "dash", "iproute2")
UNUSED = ("usr/share/doc", "usr/share/man", "usr/share/locale", "usr/lib/*/gconv", "usr/lib/*/perl*")
BUILD_STEP_LIMIT_S = 600

INIT = """\
#!/bin/sh -e
export PATH=/usr/bin:/usr/sbin
busybox mount -t proc proc /proc
busybox --install -s /usr/sbin
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
for module in $(cat /modules/order); do insmod /modules/$module; done
ip link set lo up
hostname guest
{start}
"""
# `svcinstall` refuses a data directory on the root file system, which is in memory.
START_SYSTEMD = """\
truncate -s 256M /disk && mke2fs -F /disk >/dev/null
mkdir -p /var/lib && mount -t ext4 -o loop /disk /var/lib
exec /lib/systemd/systemd"""
DISK_MODULES = ("loop", "crc32c_generic", "ext4")
# Runs each line of input. A record separator and the exit status follow its output.
CONSOLE = r"""#!/bin/sh
export PATH=/usr/bin:/usr/sbin
exec <>/dev/console >&0 2>&0
stty raw -echo
while printf '\036%d\n' $? && read -r line; do sh -c "$line" </dev/null; done
"""
END_OF_OUTPUT = re.compile(rb"\x1e(\d+)\r?\n")
SYSTEM_FILES = {
    "etc/passwd": ("root:x:0:0::/root:/bin/sh\n", 0o644),
    "etc/group": ("root:x:0:\n", 0o644),
    "etc/hosts": ("127.0.0.1 localhost guest\n", 0o644),
    "etc/machine-id": ("", 0o644),
    "etc/systemd/system/console.service": (
        "[Unit]\nWants=basic.target systemd-journald.service\n[Service]\nExecStart=/console\n",
        0o644,
    ),
    "console": (CONSOLE, 0o755),
    "usr/bin/raftctl": ('#!/bin/sh\nexec python3 /opt/raftctl.py "$@"\n', 0o755),
}


@dataclasses.dataclass(frozen=True)
class Platform:
    """A Debian release and architecture, its kernel flavor, and the QEMU command that emulates it."""

    release: str
    architecture: str
    flavor: str
    python: str
    qemu: str
    console: str = "ttyAMA0"
    systemd: bool = False


PLATFORMS = {
    "x86_64": Platform(
        "bullseye",
        "amd64",
        "amd64",
        "python3.9",
        "qemu-system-x86_64 -cpu qemu64,+rdrand",
        "ttyS0",
        systemd=True,
    ),
    "arm64": Platform(
        "trixie", "arm64", "arm64", "python3.13", "qemu-system-aarch64 -M virt -cpu cortex-a72"
    ),
    "armhf": Platform(
        "trixie", "armhf", "armmp", "python3.13", "qemu-system-arm -M virt,highmem=off -cpu cortex-a15"
    ),
}


class Guest:
    """A running guest, for use by one thread. `process` is QEMU, which exits if the guest resets."""

    def __init__(self, process, limit_s):
        self.process = process
        self.deadline = time.monotonic() + limit_s

    def run(self, line, *, status=0, quiet=False):
        """Run one line of shell as root, and return its standard output and error, stripped.

        Raises Failed unless it exits with `status`; None accepts any. Redirect the output of background jobs.
        """
        if not quiet:
            print(f"    # {line}", flush=True)
        # If QEMU has exited, read_result() says so, with its last output.
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(f"{line}\n".encode())
        actual, output = self.read_result()
        expect(status in (None, actual), f"{line}: status {actual}, expected {status}: {output}")
        if output and not quiet:
            print("        " + output.replace("\n", "\n        "), flush=True)
        return output

    def read_result(self):
        """Return the next (exit status, output). Raises Failed if the guest stops or runs out of time."""
        output = b""
        while not (end := END_OF_OUTPUT.search(output)):
            tail = output[-4000:].decode(errors="replace")
            left_s = self.deadline - time.monotonic()
            if left_s <= 0 or not select.select([self.process.stdout], [], [], left_s)[0]:
                raise Failed(f"the guest exceeded its time limit; last output: {tail}")
            data = self.process.stdout.read(65536)
            expect(data, f"the guest stopped; last output: {tail}")
            output += data
        return int(end[1]), output[: end.start()].decode(errors="replace").strip()


@contextlib.contextmanager
def boot(platform, files, *, limit_s, modules=(), qemu_options=()):
    """Yield a booted Guest that can be used for `limit_s` seconds, and power it off afterwards.

    `files` maps paths, relative to the guest's root, to (text, mode). The kernel `modules` are loaded with
    their dependencies. There is no network device unless `qemu_options` adds one. Raises CannotRun if the
    guest cannot be built, and Failed if it does not boot.
    """
    qemu = platform.qemu.split()
    base = build_base(platform)
    with tempfile.TemporaryDirectory(prefix="raftctl-guest-") as directory:
        root = Path(directory, "root")
        _copy_checkout(platform, root / "opt")
        modules = (*modules, *DISK_MODULES) if platform.systemd else modules
        _copy_modules(base / "kernel", modules, root / "modules")
        init = INIT.format(start=START_SYSTEMD if platform.systemd else "exec /console"), 0o755
        write_files(root, {**SYSTEM_FILES, "init": init, **files})
        # Whatever the umask, raftctl must not find files that other users can modify.
        _run("chmod", "-R", "go-w", root)
        initrd = Path(directory, "initrd")
        for tree in (base / "root", root):
            _run("sh", "-c", 'find . | cpio --quiet -o -H newc >> "$0"', initrd, cwd=tree)
        # Without norandmaps, QEMU translates the same libraries again for every process.
        parameters = (
            f"console={platform.console} loglevel=1 panic=-1 mitigations=off cryptomgr.notests "
            "norandmaps no_timer_check systemd.unit=console.service systemd.show_status=no"
        )
        qemu += ["-accel", "tcg", "-m", "1536", "-nodefaults", "-display", "none", "-no-reboot"]
        qemu += ["-serial", "stdio", "-kernel", next(base.glob("kernel/boot/vmlinuz-*"))]
        qemu += ["-initrd", initrd, "-append", parameters, *qemu_options]
        with subprocess.Popen(qemu, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
            try:
                guest = Guest(process, limit_s)
                guest.read_result()
                yield guest
            finally:
                process.kill()


def write_files(directory, files):
    """Create `files`, which maps paths relative to `directory` to (text, mode)."""
    for name, (text, mode) in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        path.chmod(mode)


@contextlib.contextmanager
def timed(name):
    """Announce a part of a test, and print its duration if it passes."""
    print(f"{name}: starting", flush=True)
    start = time.monotonic()
    yield
    print(f"{name}: passed in {time.monotonic() - start:.0f} s", flush=True)


def run_checks(program, check):
    """Call `check`, print the verdict, and return the exit status of `program`. Main thread."""
    # Treat SIGTERM like Ctrl-C, so that the guest is powered off.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        check()
    except CannotRun as reason:
        print(f"{program}: cannot run: {reason}", file=sys.stderr)
        return 2
    except Failed as failure:
        print(f"{program}: FAILED: {failure}")
        return 1
    except KeyboardInterrupt:
        return 130
    print(f"{program}: passed")
    return 0


def _run(*argv, cwd=None):
    try:
        done = subprocess.run(
            argv, cwd=cwd, capture_output=True, text=True, timeout=BUILD_STEP_LIMIT_S, check=True
        )
    except subprocess.CalledProcessError as error:
        raise CannotRun(f"{argv[0]} failed: {(error.stderr or error.stdout).strip()}") from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CannotRun(str(error)) from None
    return done.stdout


def build_base(platform):
    """Return a cached directory with the trees `kernel` and `root`.

    The first call for a platform downloads them from MIRROR. Raises CannotRun if that fails, or if a tool
    is missing.
    """
    if os.geteuid() != 0:
        raise CannotRun("building a guest needs root")
    for tool in (platform.qemu.split()[0], "cpio", "apt-get"):
        if not shutil.which(tool):
            raise CannotRun(
                f"{tool} is missing; on Debian, install qemu-system-x86, qemu-system-arm and cpio"
            )
    base = CACHE / f"{platform.release}-{platform.architecture}"
    if base.exists():
        return base
    print(f"building {base}", flush=True)
    CACHE.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        kernel, packages = _download(platform, Path(directory))
        new = Path(directory, "base")
        root = new / "root"
        for name in ("bin", "sbin", "lib", "lib64"):
            (root / "usr" / name).mkdir(parents=True)
            (root / name).symlink_to(f"usr/{name}")
        for name in ("proc", "sys", "dev", "tmp", "run", "root", "var"):
            (root / name).mkdir()
        (root / "var/run").symlink_to("../run")
        unpack = 'dpkg-deb --fsys-tarfile "$0" | tar -x --keep-directory-symlink "$@"'
        excluded = [f"--exclude=./{pattern}" for pattern in UNUSED]
        # systemd's early boot services expect an installed system.
        excluded.append("--exclude=sysinit.target.wants")
        for package in packages:
            _run("bash", "-o", "pipefail", "-c", unpack, package, *excluded, cwd=root)
        _compile(platform, root / "usr/lib" / platform.python)
        _run("dpkg-deb", "-x", kernel, new / "kernel")
        new.rename(base)
    return base


def _download(platform, directory):
    """Return the paths of the kernel package and of the others. This machine's apt state is left alone."""
    for name in ("lists", "archives"):
        (directory / name / "partial").mkdir(parents=True)
    (directory / "status").touch()
    (directory / "sources.list").write_text(f"deb [signed-by={KEYRING}] {MIRROR} {platform.release} main\n")
    settings = {
        "Dir::Etc::sourcelist": directory / "sources.list",
        "Dir::Etc::sourceparts": "-",
        "Dir::State": directory,
        "Dir::State::status": directory / "status",
        "Dir::Cache": directory,
        "Dir::Cache::pkgcache": "pkgcache.bin",
        "APT::Architecture": platform.architecture,
        "APT::Architectures": platform.architecture,
        "APT::Sandbox::User": "root",
        "Acquire::Languages": "none",
    }
    options = [f"-o{name}={value}" for name, value in settings.items()]
    packages = (*PACKAGES, "systemd") if platform.systemd else PACKAGES
    _run("apt-get", *options, "update", "--error-on=any")
    _run("apt-get", *options, "install", "-y", "--download-only", "--no-install-recommends", *packages)
    control = _run("apt-cache", *options, "show", "--no-all-versions", f"linux-image-{platform.flavor}")
    kernel = re.search(r"linux-image-[^\s,]+", email.message_from_string(control)["Depends"])[0]
    _run("apt-get", *options, "download", kernel, cwd=directory)
    return next(directory.glob("*.deb")), sorted(directory.glob("archives/*.deb"))


def _compile(platform, directory):
    """Compile natively if possible: bytecode depends on Python's minor version, but not on the processor."""
    try:
        _run(platform.python, "-I", "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash", directory)
    except CannotRun as reason:
        print(f"the guest must compile its own bytecode, which is slow: {reason}", flush=True)


def _copy_checkout(platform, target):
    for name in ("raftctl", "units", "man"):
        shutil.copytree(Path(TOP, name), target / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(Path(TOP, "raftctl.py"), target)
    _compile(platform, target)


def _copy_modules(kernel, names, target):
    """Copy kernel modules and their dependencies to `target`, and list them in its file `order`."""
    paths = {path.name.partition(".")[0]: path for path in kernel.rglob("*.ko*")}
    order = []

    def copy(name):
        if name in order:
            return
        if name not in paths:
            raise CannotRun(f"{kernel} has no module {name}")
        data = paths[name].read_bytes()
        if paths[name].suffix == ".xz":
            data = lzma.decompress(data)
        dependencies = re.search(rb"depends=([^\0]*)", data)[1].decode()
        for dependency in filter(None, dependencies.split(",")):
            copy(dependency)
        (target / name).write_bytes(data)
        order.append(name)

    target.mkdir()
    for name in names:
        copy(name)
    (target / "order").write_text("\n".join(order))
