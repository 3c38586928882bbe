"""Where a host's Redis or Valkey is, and which files raftctl installs for it.

The unit's drop-in is the only record of a prepared host. The functions are those of `AgentLayout`.
"""

from __future__ import annotations

import re
import shlex
from typing import NamedTuple

from raftctl.agent import files
from raftctl.agent.files import STALE_FILE, UNITS, read_bytes, read_text

AGENT = "redis-agent"
TITLE = "Redis"
PASSWORD_FILE = "redis.password"
SETTINGS_FILES: tuple[str, ...] = ()
RECIPE_AGENT = f"/etc/raftctl/{AGENT}"
TRIM_SCRIPT = "/usr/local/lib/raftctl-redis"
PRODUCTS = ("redis", "valkey")
UNIT_NAMES = "(redis|valkey)-server"
READ_ONLY_OPTION = " --replicaof 127.0.0.1 0 "
# The first line of the drop-in, until the server has been restarted with it.
UNFINISHED = "# Unfinished; run: raftctl apply\n"
_AGENT_SHA256 = "8c67562d8befb6b45027c6eb89d57e1aa352030bdf8732d5dbf22b447c6bd50b"


class RedisSite(NamedTuple):
    """`product` also names the server's user. Only tests change `conf_root`."""

    product: str
    socket: str = ""
    conf_root: str = "/etc"

    @property
    def title(self) -> str:
        return self.product.capitalize()

    @property
    def unit(self) -> str:
        return f"{self.product}-server.service"

    @property
    def conf(self) -> str:
        return f"{self.conf_root}/{self.product}/{self.product}.conf"

    @property
    def command(self) -> str:
        return f"/usr/bin/{self.product}-server {self.conf} --supervised systemd --daemonize no"

    @property
    def drop_in(self) -> str:
        return f"{UNITS}/{self.unit}.d/replica.conf"

    @property
    def applied_file(self) -> str:
        """Has the digest of the last password that both the server and `PASSWORD_FILE` had."""
        return f"{UNITS}/{self.unit}.d/password.sha256"

    @property
    def stale_drop_in(self) -> str:
        return f"{UNITS}/{self.unit}.d/{STALE_FILE}"


def _read_drop_ins() -> dict[str, str]:
    texts = {product: read_text(RedisSite(product).drop_in) for product in PRODUCTS}
    return {product: text for product, text in texts.items() if READ_ONLY_OPTION in text}


def read_site() -> RedisSite | None:
    for product, text in _read_drop_ins().items():
        if UNFINISHED not in text and (found := re.search(r" --unixsocket (\S+)", text)):
            return RedisSite(product, found[1])
    return None


def find_log(site: RedisSite) -> str:
    """Return the directory of the append-only files as the drop-in has it, or ""."""
    return "".join(re.findall(r"(?m)^ExecStartPre=.* (/\S+)$", read_text(site.drop_in))[:1])


def is_released() -> bool:
    return not _read_drop_ins()


def find_prepared(service: str = "") -> str:
    order = service and f"\nBefore={service}.service\n"
    return next((product for product, text in _read_drop_ins().items() if order in text), "")


def is_recipe(path: str) -> bool:
    return files.has_digest(read_bytes(path), _AGENT_SHA256)


def render_demotion(directory: str) -> str:
    """A server that does not obey at once is killed, and returns as a replica."""
    password_file = shlex.quote(f"{directory}/{PASSWORD_FILE}")
    return f"""\
cd / || exit
REDISCLI_AUTH=$(LC_ALL=C sed '1s/^\\xef\\xbb\\xbf//; s/\\r$//; q' {password_file})
export REDISCLI_AUTH
for name in {" ".join(PRODUCTS)}; do
    drop_in={UNITS}/$name-server.service.d/replica.conf
    grep -qsF -e '{READ_ONLY_OPTION}' "$drop_in" || continue
    socket=$(sed -n 's/.* --unixsocket \\([^ ]*\\).*/\\1/p' "$drop_in")
    timeout 0.4 setpriv --reuid $name --regid $name --clear-groups \\
        $name-cli -e -s "$socket" replicaof 127.0.0.1 0 > /dev/null && continue
    pid=$(systemctl show -P MainPID $name-server.service) || exit
    [ "$pid" = 0 ] || kill -KILL "$pid" || [ ! -e "/proc/$pid" ] || exit
done
"""
