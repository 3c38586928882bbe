"""Strict parsing of untrusted JSON objects."""

from __future__ import annotations

import json

import pytest

from raftctl.util.strict_json import parse_object


def test_surrounding_whitespace_is_allowed():
    assert parse_object(b' {"a": [1, 2.5, null, true, "\xc3\xa4"]} \r') == {"a": [1, 2.5, None, True, "ä"]}


@pytest.mark.parametrize(
    "data, why",
    [
        (b"", "Expecting value"),
        (b"[]", "not a JSON object"),
        (b'"text"', "not a JSON object"),
        (b'{"a": 1} {"b": 2}', "Extra data"),
        (b'{"a": 1, "a": 2}', '"a" appears twice'),
        (b'{"deep": {"a": 1, "a": 2}}', '"a" appears twice'),
        (b'{"a": NaN}', "NaN is not valid JSON"),
        (b'{"a": -Infinity}', "-Infinity is not valid JSON"),
        (b'{"a": 1e999}', "too large"),
        (b'{"a": ' + b"1" * 100_000 + b"}", "too large"),
        (b'{"a": "\xff"}', "not UTF-8"),
        (b'{"a": "\\ud800"}', "unpaired surrogate"),
        (b'{"a": ' + b"[" * 100_000, "nested too deeply"),
        (b"[" * 100_000, "nested too deeply"),
    ],
)
def test_p8_invalid_or_ambiguous_json_is_rejected(data, why):
    with pytest.raises(ValueError, match=why):
        parse_object(data)


def test_surrogate_pair_is_accepted():
    assert parse_object(b'{"a": "\\ud83d\\ude00"}') == {"a": "\U0001f600"}


@pytest.mark.slow
@pytest.mark.parametrize("opens, closes", [(b"[", b"]"), (b'{"a":', b"}")])
def test_p8_deep_nesting_is_rejected_cleanly(opens, closes):
    """An object just within the parser's recursion limit must not overflow the code that walks it."""
    for depth in range(1, 1100):
        data = b'{"\\u0061": ' + opens * depth + b"1" + closes * depth + b"}"
        try:
            repr(parse_object(data))
        except ValueError as error:
            assert str(error) == "nested too deeply" and depth >= 31
        else:
            assert depth < 32


def test_brackets_in_strings_do_not_count_as_nesting():
    assert parse_object(b'{"a": "' + b"[{" * 500 + b'"}') == {"a": "[{" * 500}
    assert len(parse_object(b'{"a": [' + b"[]," * 500 + b"[]]}")["a"]) == 501


def test_requests_share_one_decoder(monkeypatch):
    """A decoder for each request cost the daemon a fifth of its stale reads."""
    parse_object(b"{}")
    monkeypatch.setattr(json.JSONDecoder, "__init__", lambda *_, **__: pytest.fail("created a decoder"))
    assert parse_object(b'{"a": 1}') == {"a": 1}
