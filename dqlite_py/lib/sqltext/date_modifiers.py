"""The lexical test for calls of SQLite's date functions that may depend on the time zone."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple

from dqlite_py.lib.sqltext.lexer import TOKEN_PATTERN, VARIABLE, WHITE_SPACE, fold_case, tokenize, unquote

ZONE_MODIFIERS: Final = frozenset(("localtime", "utc"))
# The zero-based position of each function's first modifier.
FIRST_MODIFIER: Final = {"date": 1, "datetime": 1, "julianday": 1, "strftime": 2, "time": 1, "unixepoch": 1}
MAX_MARKED_ARGUMENTS: Final = 32  # a compiled call marks only this many of its arguments as constant

_NAME_ENDINGS: Final = ("date", "time", "julianday", "unixepoch")
# Matches the text after a function's name, except for a call with one simple argument, which has no modifier.
_ARGUMENTS: Final = rf"""["`\]]?[{WHITE_SPACE}\v\ufeff]*+(?:--|/\*|\((?!(?>'[^']*+'|[\w.?]*+)\)))"""
_POSSIBLE_CALLS: Final = tuple(re.compile(name + _ARGUMENTS) for name in _NAME_ENDINGS)  # faster than one pattern
_BEFORE_TABLE_NAME: Final = frozenset((".", "as", "exists", "into", "recursive", "references", "table", "view", "with"))
_MAX_SEARCHED_TOKENS: Final = 100  # of one argument, so that nested calls take linear time
_PARAMETER: Final = re.compile(VARIABLE)
_FORMAT_SPECIFIER: Final = re.compile(r"%[^a-z%]*+.?")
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
    is_in_default: bool
    argument_position: int = 0
    modifiers: list[_Modifier] = field(default_factory=list)


class _Modifier(NamedTuple):
    kind: ModifierKind
    start: int  # the position of its first token
    end: int
    is_in_default: bool


def is_zone_chosen() -> bool:
    """Return whether the operator has chosen the zone of these modifiers for clients that send none, by setting TZ."""
    return "TZ" in os.environ


def find_zone_modifiers(sql: str, *, only_defaults: bool = False) -> ModifierKind:
    """Return how a statement or a definition may pass 'localtime' or 'utc' to a date function.

    ``only_defaults`` is for a table, in whose other expressions SQLite itself refuses these modifiers.
    """
    lowered = sql.lower()
    if not any(pattern.search(lowered) for pattern in _POSSIBLE_CALLS):
        return ModifierKind.NONE
    kinds = (one.kind for one in _modifiers(tokenize(lowered)) if one.is_in_default or not only_defaults)
    return max(kinds, default=ModifierKind.NONE)


def wrap_computed_modifiers(sql: str, function: str) -> str:
    """Return a statement in which each computed modifier is the argument of a call of ``function``."""
    if find_zone_modifiers(sql) is not ModifierKind.COMPUTED:
        return sql
    lowered = fold_case(sql)
    computed = [one for one in _modifiers(tokenize(lowered)) if one.kind is ModifierKind.COMPUTED]
    insertions = {one.start: f"{function}(" for one in computed} | {one.end: ")" for one in computed}
    parts: list[str] = []
    copied = 0
    for position, token in enumerate(found for found in TOKEN_PATTERN.finditer(lowered) if found[1]):
        if position in insertions:
            parts += sql[copied : token.start()], insertions[position]
            copied = token.start()
    return "".join(parts) + sql[copied:]


def _modifiers(words: list[str]) -> Iterator[_Modifier]:
    """Yield each modifier of each call of a date function."""
    stack: list[_Parenthesis] = []
    for at, word in enumerate(words):
        if word == "(":
            is_call = at > 1 and words[at - 2] not in _BEFORE_TABLE_NAME
            first = FIRST_MODIFIER.get(unquote(words[at - 1])) if is_call else None
            is_in_default = words[at - 1] == "default" or (bool(stack) and stack[-1].is_in_default)
            stack.append(_Parenthesis(first, at + 1, is_in_default))
        elif stack and word in {",", ")"}:
            call = stack[-1] if word == "," else stack.pop()
            start = call.argument_start
            if call.first_modifier is not None and call.argument_position >= call.first_modifier and start < at:
                is_marked = call.argument_position < MAX_MARKED_ARGUMENTS
                kind = _kind_of(words, start, at) if is_marked else ModifierKind.COMPUTED
                call.modifiers.append(_Modifier(kind, start, at, call.is_in_default))
            call.argument_start, call.argument_position = at + 1, call.argument_position + 1
            if word == ")" and not _begins_definition(words[at + 1 : at + 4]):
                yield from call.modifiers


def _begins_definition(words: list[str]) -> bool:
    """Return whether these words follow the column names of a common table expression."""
    return words[:2] in (["as", "("], ["as", "not"]) or words == ["as", "materialized", "("]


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
        case (_, ["||", text]) if _PART_OF_OFFSET.fullmatch(text):
            return True
        case ([text, "||", _], _) | (["printf" | "format", "(", text], _):
            may_extract = end - start > _MAX_SEARCHED_TOKENS or ">" in words[start:end]  # as the operator ->> does
            return not may_extract and _PART_OF_OFFSET.fullmatch(_FORMAT_SPECIFIER.sub("", text)) is not None
    return False
