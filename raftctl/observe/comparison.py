"""Compares one value between hosts, for `status` and `doctor`. Mappings are by the name of a host. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from raftctl.observe.problems import Problem, ProblemCode, join_names


def by_key(by_name: Mapping[str, Mapping[str, str]]) -> dict[str, dict[str, str]]:
    """Transpose name → key → value into key → name → value."""
    keys = dict.fromkeys(key for values in by_name.values() for key in values)
    return {key: {name: values[key] for name, values in by_name.items() if key in values} for key in keys}


def differ(values: Mapping[str, str]) -> bool:
    return len(set(values.values())) > 1


def group(values: Mapping[str, str]) -> dict[str, str]:
    """Map each distinct value to the list of the hosts that have it."""
    return {value: join_names(name for name in values if values[name] == value) for value in values.values()}


def list_groups(values: Mapping[str, str]) -> str:
    """List the groups of hosts that share a value, without revealing the values."""
    return " vs. ".join(group(values).values())


def if_different(code: ProblemCode, values: Mapping[str, str], subject: str = "") -> Iterator[Problem]:
    if differ(values):
        detail = "; ".join(f"{name} has {value}" for name, value in values.items())
        yield Problem(code, subject=subject, detail=detail)
