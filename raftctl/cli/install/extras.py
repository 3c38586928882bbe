"""What a service gets besides its unit: the manual pages, the completions and the raftctl group."""

from __future__ import annotations

import grp
import os

from raftctl.cli import completion, output
from raftctl.cli.install import pyz
from raftctl.cli.install.systemd_host import (
    SystemdHost,
    failure_as_warning,
    remove_file,
    run_command,
    write_file,
)
from raftctl.net.permissions import GROUP, group_id


def shared_files(zsh: str = "zsh/site-functions") -> dict[str, bytes]:
    """Return manual pages and completions: path in a directory such as /usr/local/share → content.

    That directory is an XDG base directory, which man, bash and fish search. `zsh` is the subdirectory
    in which zsh looks for completions.
    """
    pages = {
        name.rpartition("/")[2]: content
        for name, content in pyz.contents().items()
        if name.startswith("man/") and not name.endswith(".md")
    }
    return {
        **{f"man/man{name[-1]}/{name}": content for name, content in pages.items()},
        "bash-completion/completions/raftctl": completion.SCRIPTS["bash"].encode(),
        f"{zsh}/_raftctl": completion.SCRIPTS["zsh"].encode(),
        "fish/vendor_completions.d/raftctl.fish": completion.SCRIPTS["fish"].encode(),
    }


def install(host: SystemdHost, share: str) -> None:
    with failure_as_warning():
        written = [write_file(os.path.join(share, name), content) for name, content in shared_files().items()]
        if any(written):
            output.report(f"{share}: manual pages and completions written", output.BY_HAND)
    with failure_as_warning():
        if lacks_group(host):
            run_command(host.add_group)
            output.report(
                f"group {GROUP}: created; its members can administer raftctl without root", output.BY_HAND
            )


def lacks_group(host: SystemdHost) -> bool:
    return not host.for_user and group_id(GROUP) is None


def remove(host: SystemdHost, share: str) -> None:
    """Remove the manual pages, the completions and, unless it has members, the group."""
    with failure_as_warning():
        for name in shared_files():
            remove_file(os.path.join(share, name))  # the directories stay, as others use them
    with failure_as_warning():
        if not host.for_user and group_id(GROUP) is not None and not grp.getgrnam(GROUP).gr_mem:
            run_command(host.remove_group)
