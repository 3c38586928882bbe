"""Text for people calls a host by its name (util/member_names.py), and never by its raw address."""

import ast
import re

import pytest
from support.paths import TOP

from raftctl.observe.problems import ProblemCode

# These layers deal with the addresses in files and with VIPs, and know no members.
OTHER_LAYERS = ("config", "resources", "storage", "util")
# The modules with text about an address itself, and the expressions that they may show.
ABOUT_ADDRESSES = {
    "cli/completion.py": {"member.address"},
    "cli/data/recover.py": {"parse(other.address).short"},
    "cli/install/check_config.py": {"origin.address"},
    "cli/install/svcinstall.py": {"vip.address"},
    "cli/install/unit_file.py": {"chosen.address"},
    "preflight/vip_check.py": {"address", "vip.address"},
    "cli/start.py": {"node.address"},
    "cluster/members/membership.py": {"self._address"},
    "cluster/peers/relocation.py": {"address"},
    "failover/vip_timing.py": {"address"},
    "net/acceptor.py": {"self.server_address"},
    "server/main.py": {"self._config.address"},
    "server/resolver.py": {"address"},
}
ADDRESS = re.compile(r"(.*[._])?(address|runs_at|short)")


def formatted(tree):
    """Yield the expressions that f-strings and log calls turn into text."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FormattedValue):
            yield node.value
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("info", "warning", "error"):
            yield from node.args[1:]


@pytest.mark.slow
def test_no_message_formats_an_address_instead_of_a_name():
    offenders = []
    for path in sorted((TOP / "raftctl").rglob("*.py")):
        module = path.relative_to(TOP / "raftctl")
        if module.parts[0] not in OTHER_LAYERS:
            shown = set(map(ast.unparse, formatted(ast.parse(path.read_text(encoding="utf-8")))))
            shown -= ABOUT_ADDRESSES.get(module.as_posix(), set())
            offenders += [f"{module}: {text}" for text in sorted(shown) if ADDRESS.fullmatch(text)]
    assert offenders == []


def test_only_problems_about_an_address_show_one():
    found = {
        code.value for code in ProblemCode if re.search(r"{peer(\.host|\.short)?}", code.message + code.hint)
    }
    assert found == {
        "dns_failed",
        "peer_cut_off",
        "peers_disconnected",
        "port_closed",
        "port_differs",
        "port_open",
        "unknown_host",
    }
