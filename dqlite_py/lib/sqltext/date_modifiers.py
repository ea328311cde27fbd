"""The lexical test for calls of SQLite's date functions that may depend on the time zone."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from dqlite_py.lib.sqltext.lexer import VARIABLE, WHITE_SPACE, tokenize, unquote

ZONE_MODIFIERS: Final = frozenset(("localtime", "utc"))
# The zero-based position of each function's first modifier.
FIRST_MODIFIER: Final = {"date": 1, "datetime": 1, "julianday": 1, "strftime": 2, "time": 1, "unixepoch": 1}
MAX_MARKED_ARGUMENTS: Final = 32  # a compiled call marks only this many of its arguments as constant

_NAME_ENDINGS: Final = ("date", "time", "julianday", "unixepoch")
# Matches the text after a function's name, except for a call with one simple argument, which has no modifier.
_ARGUMENTS: Final = rf"""["`\]]?[{WHITE_SPACE}\v\ufeff]*+(?:--|/\*|\((?!(?>'[^']*+'|[\w.?]*+)\)))"""
_POSSIBLE_CALLS: Final = tuple(re.compile(name + _ARGUMENTS) for name in _NAME_ENDINGS)  # faster than one pattern
_BEFORE_TABLE_NAME: Final = frozenset((".", "exists", "into", "recursive", "references", "table", "view", "with"))
_PARAMETER: Final = re.compile(VARIABLE)
_PART_OF_OFFSET: Final = re.compile(r"'.*[-+ 0-9].*'", re.DOTALL)


class ModifierKind(IntEnum):
    """How a text may pass 'localtime' or 'utc' to a date function. A higher kind includes the lower ones."""

    NONE = 0
    CONSTANT = 1  # as a literal or a parameter
    COMPUTED = 2  # as the value of another expression


@dataclass(slots=True)
class _Parenthesis:
    first_modifier: int | None  # None unless it belongs to a date function
    argument_start: int
    argument_position: int = 0


def find_zone_modifiers(sql: str) -> ModifierKind:
    """Return how a statement or a definition may pass 'localtime' or 'utc' to a date function."""
    lowered = sql.lower()
    if not any(pattern.search(lowered) for pattern in _POSSIBLE_CALLS):
        return ModifierKind.NONE
    return max(_modifier_kinds(tokenize(lowered)), default=ModifierKind.NONE)


def _modifier_kinds(words: list[str]) -> Iterator[ModifierKind]:
    """Yield the kind of each modifier in each call of a date function."""
    stack: list[_Parenthesis] = []
    for at, word in enumerate(words):
        if word == "(":
            is_call = at > 1 and words[at - 2] not in _BEFORE_TABLE_NAME
            stack.append(_Parenthesis(FIRST_MODIFIER.get(unquote(words[at - 1])) if is_call else None, at + 1))
        elif stack and word in {",", ")"}:
            call = stack[-1] if word == "," else stack.pop()
            if call.first_modifier is not None and call.argument_position >= call.first_modifier:
                is_marked = call.argument_position < MAX_MARKED_ARGUMENTS
                yield _kind_of(words, call.argument_start, at) if is_marked else ModifierKind.COMPUTED
            call.argument_start, call.argument_position = at + 1, call.argument_position + 1


def _kind_of(words: list[str], start: int, end: int) -> ModifierKind:
    """Return the kind of the argument ``words[start:end]``."""
    first = words[start]
    if end - start > 1:
        return ModifierKind.NONE if _is_offset(words, start, end) else ModifierKind.COMPUTED
    if first.startswith("'"):
        return ModifierKind.CONSTANT if unquote(first) in ZONE_MODIFIERS else ModifierKind.NONE
    return ModifierKind.CONSTANT if _PARAMETER.fullmatch(first) else ModifierKind.COMPUTED


def _is_offset(words: list[str], start: int, end: int) -> bool:
    """Return whether an expression builds a text with a sign, a digit or a space, as ``n || ' days'`` does."""
    match words[start : start + 3], words[end - 2 : end]:
        case ([text, "||", _], _) if _PART_OF_OFFSET.fullmatch(text):
            return True
        case (_, ["||", text]) | (["printf" | "format", "(", text], _):
            return _PART_OF_OFFSET.fullmatch(text) is not None
    return False
