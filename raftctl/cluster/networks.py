"""The networks between the members. Pure."""

from __future__ import annotations

import enum


class Network(enum.Enum):
    FIRST = "first"  # that of the members' configured addresses
    SECOND = "second"  # "secondNetwork"
