"""Converts typed records to and from JSON values.

A record is a `NamedTuple`. Its JSON form is an object with the field names in camelCase; a trailing
underscore is dropped, so `from_` becomes "from". A field that has been renamed keeps its stored name with
`Annotated[X, "member"]`. A field may have these types:

- `bool`, `int`, `float`, `str`, an enum (its value), `bytes` (base64) or another record;
- `tuple[X, ...]`, `dict[str, X]` or `Optional[X]` (Python 3.9 cannot evaluate `X | None`);
- a `Union` of records, which are told apart by the member "kind": the class name in snake_case.

Unknown members are ignored and missing ones take their defaults, so that adjacent releases understand each
other. All functions may be called from any thread.
"""

from __future__ import annotations

import base64
import contextlib
import enum
import functools
import re
import typing
from typing import Any, Generic, NamedTuple, TypeVar, Union

T = TypeVar("T")

_REQUIRED = object()


class DecodeError(ValueError):
    """A JSON value does not fit its type."""


class UnknownKind(DecodeError):
    """The "kind" of an object is not in the union, perhaps because a newer release sent it."""


class Tagged(Generic[T]):
    """The codec for a union of records: `MESSAGES: Tagged[Message] = Tagged(Message)`."""

    def __init__(self, union: object) -> None:
        self._union = union

    def encode(self, record: T) -> dict[str, Any]:
        """Return the JSON object of `record`, including its "kind"."""
        members: dict[str, Any] = _encode(record, tagged=True)
        return members

    def decode(self, value: object, *, lenient: bool = False) -> T:
        """Return the record in `value`; raise `UnknownKind` or `DecodeError`. See `decode` for `lenient`."""
        return typing.cast(T, _decode(self._union, value, lenient))


def encode(value: object) -> Any:
    """Return the JSON value of a record or of one of its fields."""
    return _encode(value, tagged=False)


def decode(record_type: type[T], value: object, *, lenient: bool = False) -> T:
    """Return the record that `encode` turned into `value`; raise `DecodeError` if `value` does not fit.

    With `lenient`, an invalid field takes its default if it has one, and invalid list items are dropped. Use
    it for reports that are only displayed.
    """
    record: T = _decode(record_type, value, lenient)
    return record


@functools.cache
def kind_of(record_type: type) -> str:
    """Return the tag that identifies `record_type` in a union."""
    return re.sub("(?<!^)(?=[A-Z])", "_", record_type.__name__).lower()


class _Field(NamedTuple):
    member: str  # its name in JSON
    annotation: Any
    default: object  # or `_REQUIRED`
    is_tagged: bool  # it holds members of a union of records


@functools.cache
def _fields(record_type: Any) -> tuple[_Field, ...]:
    annotated = typing.get_type_hints(record_type, include_extras=True)
    return tuple(
        _Field(
            _member_name(name, annotated[name]),
            annotation,
            record_type._field_defaults.get(name, _REQUIRED),
            _is_tagged(annotation),
        )
        for name, annotation in typing.get_type_hints(record_type).items()
    )


def _member_name(field: str, annotation: Any) -> str:
    if typing.get_origin(annotation) is typing.Annotated:
        return str(typing.get_args(annotation)[1])
    return re.sub("_(.?)", lambda match: match[1].upper(), field)


@functools.cache
def _shape(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    return typing.get_origin(annotation), typing.get_args(annotation)


@functools.cache
def _kinds(union: Any) -> dict[str, type]:
    return {kind_of(option): option for option in typing.get_args(union) if option is not type(None)}


def _is_tagged(annotation: Any) -> bool:
    origin, arguments = _shape(annotation)
    return (origin is Union and len(_kinds(annotation)) > 1) or any(map(_is_tagged, arguments))


def _encode(value: Any, tagged: bool) -> Any:
    if value is None or type(value) in (str, int, bool, float):
        return value
    if isinstance(value, enum.Enum):
        return value.value
    if hasattr(value, "_fields"):
        record_type: type = type(value)
        members = {
            field.member: _encode(item, field.is_tagged) for field, item in zip(_fields(record_type), value)
        }
        return {"kind": kind_of(record_type), **members} if tagged else members
    if isinstance(value, bytes):
        return base64.b64encode(value).decode("ascii")
    if isinstance(value, dict):
        return {key: _encode(item, tagged) for key, item in value.items()}
    return [_encode(item, tagged) for item in value]


def _decode(expected: Any, value: Any, lenient: bool) -> Any:
    if type(value) is expected or (expected is float and type(value) is int):
        return value
    if isinstance(value, dict) and hasattr(expected, "_fields"):
        return _decode_record(expected, value, lenient)
    origin, arguments = _shape(expected)
    if origin is Union:
        if value is None and type(None) in arguments:
            return None
        return _decode(_choose(expected, value), value, lenient)
    if origin is tuple and isinstance(value, list):
        return _decode_items(arguments[0], value, lenient)
    if origin is dict and isinstance(value, dict):
        return {key: _decode(arguments[1], item, lenient) for key, item in value.items()}
    with contextlib.suppress(ValueError):  # replaced by the error below
        if expected is bytes and isinstance(value, str):
            return base64.b64decode(value, validate=True)
        if isinstance(expected, enum.EnumMeta) and type(value) in (str, int):
            return expected(value)
    raise DecodeError(f"expected {(origin or expected).__name__}, got {value!a:.80}")


def _choose(union: Any, value: Any) -> type:
    kinds = _kinds(union)
    if len(kinds) == 1:
        return next(iter(kinds.values()))
    kind = value.get("kind") if isinstance(value, dict) else None
    if not isinstance(kind, str):
        raise DecodeError(f'expected an object with a "kind", got {value!a:.80}')
    if kind not in kinds:
        raise UnknownKind(f"unknown kind {kind!a:.80}")
    return kinds[kind]


def _decode_items(expected: Any, values: list[Any], lenient: bool) -> tuple[Any, ...]:
    items = []
    for value in values:
        try:
            items.append(_decode(expected, value, lenient))
        except DecodeError:
            if not lenient:
                raise
    return tuple(items)


def _decode_record(record_type: Any, members: dict[str, Any], lenient: bool) -> Any:
    values = []
    for member, annotation, default, _ in _fields(record_type):
        value = members.get(member, default)
        if value is _REQUIRED:
            raise DecodeError(f'"{member}" is missing')
        # Every client request passes through here, and most of its fields need no conversion.
        if type(value) is not annotation and value is not default:
            try:
                value = _decode(annotation, value, lenient)
            except DecodeError as error:
                if default is _REQUIRED or not lenient:
                    raise DecodeError(f'"{member}": {error}') from None
                value = default
        values.append(value)
    return tuple.__new__(record_type, values)
