"""Rules about the files and directories that the service needs, and who may read or change them."""

from __future__ import annotations

import contextlib
import os
import pwd
import shlex
from collections.abc import Iterable, Iterator

import raftctl
from raftctl.config import installed_unit, permissions
from raftctl.config.interpreter import executed_files, wrapped_files
from raftctl.config.schema import NodeConfig
from raftctl.net.permissions import find_user, user_name
from raftctl.preflight.site import Hazard, Manager, Service, Site
from raftctl.storage.datadir import require_private
from raftctl.storage.datadir_medium import is_in_memory
from raftctl.storage.datadir_origin import has_data
from raftctl.util.errors import SEE_DATA_DIRECTORY
from raftctl.util.fs import nearest_existing
from raftctl.util.installation import program


def check_paths(site: Site) -> Iterator[str]:
    node = site.node
    for file in filter(None, (site.service.loaded.log_file, node.log_file)):
        if not os.path.isdir(os.path.dirname(file)):
            yield f'"logFile": {file}: its directory does not exist; create it'
        elif os.path.isdir(file):
            yield f'"logFile": {file} is a directory; use a file path'
    ancestor = nearest_existing(node.data_dir)
    if not os.path.isdir(ancestor):
        yield f'"dataDir": {node.data_dir}: {ancestor} is not a directory'


def check_program(site: Site) -> Iterator[str]:
    node = site.node
    missing = installed_unit.missing_program(installed_unit.unit_of(node.path, node.service_name))
    if missing:
        yield (
            f"{node.service_name}.service runs {missing}, which does not exist; reinstall the "
            "service with its original options: raftctl svcinstall"
        )


def check_data_private(site: Site) -> None:
    require_private(site.node.data_dir)


def check_data_durable(site: Site) -> Iterator[Hazard]:
    # A daemon without a service does not outlast a reboot either, and is often a trial in /tmp.
    if site.service.manager is not Manager.NONE and is_in_memory(site.node.data_dir):
        yield Hazard(
            "",
            f"the data directory {site.node.data_dir} is in memory, so a reboot erases this member's votes "
            "and its copy of the store",
            'set "dataDir" to a directory on a disk; see: raftctl help data directory',
        )


def has_run_in_memory(node: NodeConfig) -> bool:
    _, unit = installed_unit.find_unit(node.path)
    return any(map(is_in_memory, installed_unit.data_dirs_of(unit))) if unit else has_data(node.data_dir)


def check_trust(site: Site) -> list[str]:
    service = site.service
    node = site.node
    problems = []
    arguments = service.install_arguments or ()
    if service.is_root:
        problems = permissions.problems(service.loaded._replace(nodes=(node,)), program(), arguments)
    elif service.manager is Manager.SYSTEM and os.geteuid() == 0:
        problems = permissions.problems_for_non_root_service(node.path, program(), arguments)
    return [problem.removeprefix(f"{node.path}: ") for problem in problems]


def check_arguments(site: Site) -> Iterable[str]:
    """Return the arguments of root's scripts that name a file which others can write."""
    return (
        permissions.untrusted_arguments(site.node, site.service.search_path) if site.service.is_root else ()
    )


def check_temporary(site: Site) -> Iterator[str]:
    """Yield what a system service runs or trusts below a directory that anyone can write."""
    service = site.service
    node = site.node
    if service.manager is not Manager.SYSTEM:
        return
    argv = program()
    hint = permissions.install_hint(argv, service.install_arguments or ())
    if service.install_arguments is None:
        argv = installed_unit.program_of(installed_unit.unit_of(node.path, node.service_name))
        hint += "; then run svcinstall with its original options"
    # With `-m` or pip's script, the command line does not name the package.
    package = [os.path.dirname(raftctl.__file__)] if argv == program() else []
    yield _why_temporary([*argv[1:], *package], hint) or _why_temporary(argv[:1], "use the system's Python")
    yield _why_temporary([node.path], "move it to /etc/raftctl")
    yield _why_temporary([node.secret_file or ""], "move it to /etc/raftctl")
    yield _why_temporary([node.data_dir], 'change "dataDir"; see: raftctl help data directory')
    for _, script in node.scripts:
        path, *arguments = script.argv
        if not os.path.lexists(path):
            path = path.partition(" ")[0]  # it may be a whole command line, with a password
        files = executed_files(path, arguments, service.search_path, service.may_open)
        files += wrapped_files([path, *arguments], service.search_path, service.may_open)
        yield _why_temporary([path, *filter(os.path.lexists, files)], "move it to /etc/raftctl")


def _why_temporary(paths: Iterable[str], hint: str) -> str:
    for path in filter(os.path.isabs, paths):
        if directory := permissions.find_public_directory(path):
            return (
                f"a system service must not depend on {path}: a reboot or a cleanup may delete it from "
                f"{directory}, and any user can then replace it; {hint}"
            )
    return ""


def _other_user(service: Service) -> str | None:
    """Return the user of a system service that does not run as root."""
    return None if service.manager is Manager.USER or service.user == "root" else service.user


def check_user(site: Site) -> None:
    name = _other_user(site.service)
    if name:
        find_user(name)


def check_access(site: Site) -> Iterator[str]:
    """Yield the files that the service's user can't read or write, as far as the caller can see them."""
    service = site.service
    node = site.node
    name = _other_user(service)
    if name is None:
        return
    user = find_user(name)
    with contextlib.suppress(OSError):
        yield from _check_owners(node, user)
    with contextlib.suppress(OSError):  # `-m` names no file
        if service.install_arguments is not None and _find_denied(user, program()[1], os.R_OK):
            hint = permissions.install_hint(program(), service.install_arguments)
            yield f"{name} cannot read {program()[1]}; {hint}"
    needs = [(node.path, os.R_OK)]
    # A script is read by its interpreter, but a binary program need only be executable.
    needs += [(script.argv[0], os.R_OK | os.X_OK) for _, script in node.scripts]
    for file in filter(None, (service.loaded.log_file, node.log_file)):
        needs.append((file if os.path.exists(file) else os.path.dirname(file), os.W_OK))
    # systemd creates the default directory, and `svcinstall` that of a hardened service.
    if not (node.data_dir_is_default or service.loaded.hardened or os.path.exists(node.data_dir)):
        needs.append((nearest_existing(node.data_dir), os.W_OK))
    for path, modes in needs:
        with contextlib.suppress(OSError):  # other checks report a missing file
            denied = _find_denied(user, path, modes)
            if not denied:
                continue
            if modes != os.W_OK:
                yield f"{name} cannot read {path}: no access to {denied}"
            elif os.path.isdir(denied):
                # The owner of a directory such as /var/log could become root.
                yield f"{name} cannot write to {path}; use a new directory that belongs to {name}"
            else:
                yield f"{name} cannot write to {path}; change its owner"


def _check_owners(node: NodeConfig, user: pwd.struct_passwd) -> Iterator[str]:
    name = user.pw_name
    parent = os.path.dirname(node.data_dir)
    if os.path.isdir(parent) and not _permits(user, parent, os.X_OK):
        yield f"{parent} is not accessible to {name}; run: chmod 755 {shlex.quote(parent)}"
    if node.secret_file:
        owner = os.stat(node.secret_file).st_uid
        if owner != user.pw_uid:
            yield (
                f"{node.secret_file} belongs to {user_name(owner)}, but {name} must read it; run: "
                f"chown {name} {shlex.quote(node.secret_file)}"
            )
    # systemd makes the service's user the owner of default directories, so those need no warning.
    if not node.data_dir_is_default:
        owner = os.stat(node.data_dir).st_uid
        if owner != user.pw_uid and permissions.is_foreign(node.data_dir):
            yield f'{node.data_dir} has files that are not raftctl\'s, so use another "dataDir"'
        elif owner != user.pw_uid and has_data(node.data_dir):
            yield (
                f"{node.data_dir} belongs to {user_name(owner)}, but {name} must write to it; "
                f"change its owner {SEE_DATA_DIRECTORY}"
            )


def _find_denied(user: pwd.struct_passwd, path: str, modes: int) -> str:
    """Return `path` if `user` has none of `modes` for it, or a directory that hides it; otherwise ""."""
    parent = os.path.dirname(path)
    above = _find_denied(user, parent, os.X_OK) if parent != path else ""
    return above or ("" if _permits(user, path, modes) else path)


def _permits(user: pwd.struct_passwd, path: str, modes: int) -> bool:
    """Return whether `user` may have one of `modes`, which are those of access(2). Raises `OSError`."""
    found = os.stat(path)
    if found.st_uid == user.pw_uid:
        return bool(found.st_mode & modes << 6)
    # With an ACL, the group bits are the most that it can grant.
    if found.st_gid in os.getgrouplist(user.pw_name, user.pw_gid) or permissions.has_acl(path):
        return bool(found.st_mode & (modes << 3 | modes))
    return bool(found.st_mode & modes)
