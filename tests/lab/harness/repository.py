"""Installs Debian packages on lab hosts, which have no route out, from a repository on their own disk.

Downloading the packages requires apt-get and dpkg-scanpackages on Debian 12.
"""

import glob
import os
import subprocess
import tempfile

from harness.hosts import CannotRun

INSTALL_LIMIT_S = 300


def download(lab, host, packages, release=None):
    """Download packages and the dependencies that `host` lacks; return a tar archive of an apt repository.

    They come from the Debian `release`, such as "trixie", or by default from this machine's own sources.
    Raises CannotRun if this machine cannot provide them.
    """
    top = tempfile.mkdtemp(dir=lab.directory)
    directory = os.path.join(top, "packages")
    status = os.path.join(top, "status")
    os.makedirs(os.path.join(directory, "partial"))
    lab("pull", f"{host}:/var/lib/dpkg/status", status)
    _run_tool(
        directory,
        "apt-get",
        "install",
        "-y",
        "--download-only",
        "--no-install-recommends",
        "-o",
        "APT::Sandbox::User=root",
        "-o",
        f"Dir::State::status={status}",
        "-o",
        f"Dir::Cache::archives={directory}",
        *(_fetch_lists(top, release) if release else ()),
        *packages,
    )
    for path in glob.glob(os.path.join(directory, "*%3a*")):
        os.rename(path, path.replace("%3a", "."))  # apt would decode %3a as a colon
    with open(os.path.join(directory, "Packages"), "wb") as index:
        index.write(_run_tool(directory, "dpkg-scanpackages", "-m", "."))
    _run_tool(top, "tar", "-cf", "packages.tar", "packages")
    return os.path.join(top, "packages.tar")


def _fetch_lists(directory, release):
    """Download the package lists of `release`, and return the options that make apt-get use only those."""
    os.makedirs(os.path.join(directory, "lists", "partial"))
    with open(os.path.join(directory, "sources.list"), "w", encoding="ascii") as sources:
        sources.write(f"deb http://deb.debian.org/debian {release} main\n")
        sources.write(f"deb http://deb.debian.org/debian-security {release}-security main\n")
    settings = {
        "APT::Sandbox::User": "root",
        "Dir::Cache": directory,
        "Dir::Etc::SourceList": sources.name,
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": os.path.join(directory, "lists"),
    }
    options = [f"--option={name}={value}" for name, value in settings.items()]
    _run_tool(directory, "apt-get", "update", *options)
    return options


def _run_tool(directory, *argv):
    try:
        return subprocess.run(argv, cwd=directory, check=True, capture_output=True).stdout
    except FileNotFoundError:
        reason = "not found; install apt and dpkg-dev"
    except subprocess.CalledProcessError as error:
        reason = error.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    raise CannotRun(f"cannot download packages for the hosts: {argv[0]}: {reason}")


def add(lab, host, archive):
    """Make the result of `download` the host's only source of packages."""
    lab("push", archive, f"{host}:/opt/")
    lab.run(
        host,
        "tar -xf /opt/packages.tar -C /opt && "
        "echo 'deb [trusted=yes] file:/opt/packages ./' > /etc/apt/sources.list && "
        "apt-get update && echo force-unsafe-io > /etc/dpkg/dpkg.cfg.d/quick",
        quiet=True,
    )


def install(lab, host, package, then="true"):
    """Install a package from the repository, then run the shell command `then`."""
    lab.run(
        host,
        f"DEBIAN_FRONTEND=noninteractive apt-get install -y {package} && {then}",
        quiet=True,
        limit_s=INSTALL_LIMIT_S,
    )
