"""How each type of configuration value is displayed: in `check-config`, its JSON, and `doctor`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Callable, NamedTuple

from raftctl.config.vips import VirtualAddress
from raftctl.util import quantities


class ValueFormat(NamedTuple):
    """Converts a value other than None to text and to JSON. `unit` is appended to the JSON member's name."""

    text: Callable[[Any], str]
    json: Callable[[Any], object]
    unit: str = ""


def milliseconds(duration_ns: int) -> float:
    """Convert to milliseconds, as an integer if that is exact."""
    whole, rest = divmod(duration_ns, quantities.MILLISECOND)
    return duration_ns / quantities.MILLISECOND if rest else whole


def _vips_as_text(vips: Sequence[VirtualAddress]) -> str:
    return ", ".join(
        f"{vip.address}/{vip.prefix}"
        + (f" on {vip.device}" if vip.device else "")
        + (f" label {vip.label}" if vip.label else "")
        for vip in vips
    )


def _vips_as_json(vips: Sequence[VirtualAddress]) -> object:
    return [
        {"address": vip.address, "dev": vip.device, "prefix": vip.prefix, "label": vip.label} for vip in vips
    ]


TEXT = ValueFormat(str, str)
NUMBER = ValueFormat(str, int)
FLAG = ValueFormat(lambda flag: "true" if flag else "false", bool)
DURATION = ValueFormat(quantities.render_duration, milliseconds, "Ms")
SIZE = ValueFormat(quantities.render_size, int)
LIST = ValueFormat(lambda items: " ".join(map(str, items)), lambda items: list(map(str, items)))
ENDPOINT = ValueFormat(
    lambda address: address.short, lambda address: {"host": address.host, "port": address.port}
)
VIPS = ValueFormat(_vips_as_text, _vips_as_json)
