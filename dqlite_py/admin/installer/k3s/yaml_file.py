"""Reads one configuration file as k3s does: with Go's yaml.v2, whose values it prints as flags. This module is pure."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final, TypeAlias

import yaml

from dqlite_py.errors import StartRefused

_Value: TypeAlias = "str | list[_Value] | tuple[tuple[_Value, _Value], ...] | None"  # a tuple is a mapping
_WORDS: Final = {
    word: meaning
    for meaning, words in (
        ("true", "y Y yes Yes YES true True TRUE on On ON"),
        ("false", "n N no No NO false False FALSE off Off OFF"),
        (None, "~ null Null NULL"),
        ("NaN", ".nan .NaN .NAN"),
        ("+Inf", ".inf .Inf .INF +.inf +.Inf +.INF"),
        ("-Inf", "-.inf -.Inf -.INF"),
    )
    for word in words.split()
}
_INTEGER: Final = re.compile(r"(?i)[-+]?(0x[0-9a-f]+|0o[0-7]+|0b[01]+|(?P<octal>0[0-7]*)|[1-9][0-9]{0,19})")
_FLOAT: Final = re.compile(r"(?i)[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)(e[-+]?[0-9]+)?")


def read_settings(text: str, origin: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each key of the first document with its values. A key may be repeated. Raises StartRefused."""
    try:
        document = _parse(text)
    except (yaml.YAMLError, KeyError, UnicodeError) as error:  # KeyError is for an alias without an anchor
        # The error's own text quotes the line, which may hold a token.
        mark = getattr(error, "problem_mark", None)
        raise StartRefused(reason=f"{origin} is not valid YAML{f' (line {mark.line + 1})' if mark else ''}") from None
    if document is None:
        return
    if not isinstance(document, tuple):
        raise StartRefused(reason=f"{origin} must contain a mapping of k3s's settings")
    for key, value in document:
        if not (_flag_text(key).endswith("+") and value is None):
            yield _flag_text(key), tuple(map(_flag_text, value if isinstance(value, list) else [value]))


def _parse(text: str) -> _Value:
    """Go's parser is a port of libyaml. PyYAML may be built without that, and then refuses tabs between tokens."""
    if yaml.__with_libyaml__:
        events = yaml.parse(text, yaml.CBaseLoader)
    else:
        events = yaml.parse(text.replace("\t", " "), yaml.BaseLoader)
    return next(_values(events, {}), None)


def _values(events: Iterator[Any], anchors: dict[str | None, _Value]) -> Iterator[_Value]:
    """Yield the values up to the end of the current collection."""
    value: _Value
    for event in events:
        match event:
            case yaml.CollectionEndEvent():
                return
            case yaml.AliasEvent():
                value = anchors[event.anchor]
            case yaml.ScalarEvent():
                is_typed = event.tag.endswith((":bool", ":int", ":float", ":null")) if event.tag else not event.style
                value = _typed(event.value) if is_typed else event.value
            case yaml.SequenceStartEvent():
                value = list(_values(events, anchors))
            case yaml.MappingStartEvent():
                items = list(_values(events, anchors))
                value = tuple(zip(items[::2], items[1::2], strict=True))
            case _:
                continue
        if event.anchor:
            anchors[event.anchor] = value
        yield value


def _typed(text: str) -> str | None:
    """Return the text that Go prints for an unquoted scalar, or None for a null."""
    if not text or text in _WORDS:
        return _WORDS.get(text)
    digits = text.replace("_", "") if text[0] in "+-0123456789" else re.sub("(?<=[0-9])_(?=[0-9])", "", text)
    if match := _INTEGER.fullmatch(digits := re.sub("^0b([-+])", r"\g<1>0b", digits)):
        number = int(digits, 8 if match["octal"] else 0)
        if -(1 << 63) <= number < 1 << (63 if digits[0] == "+" else 64):
            return str(number)
    if not _FLOAT.fullmatch(digits) or math.isinf(float(digits)):
        return text
    shortest = Decimal(repr(float(digits))).normalize()
    exponent = shortest.adjusted()
    return f"{shortest:f}" if exponent in range(-4, 6) else f"{shortest.scaleb(-exponent):f}e{exponent:+03}"


def _flag_text(value: _Value) -> str:
    single = next(iter(value), None) if isinstance(value, list) else value
    return "" if single is None else _printed(single).strip()


def _printed(value: _Value) -> str:
    if isinstance(value, tuple):
        return _printed([f"{{{_printed(key)} {_printed(item)}}}" for key, item in value])
    if isinstance(value, list):
        return f"[{' '.join(map(_printed, value))}]"
    return "<nil>" if value is None else value
