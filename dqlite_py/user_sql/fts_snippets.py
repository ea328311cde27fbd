"""A limit on the matches per row for the FTS5 functions snippet() and highlight().

Both take quadratic time in the number of matches and cannot be interrupted. They cannot be
overridden with a checking wrapper, because the wrapper could not call the original. Each call in a
statement's text is therefore wrapped in a check of the number of matches. Views and triggers need
no check, because this server's SQLite settings forbid the functions there.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Container
from typing import Final

import apsw

from dqlite_py.user_sql.function_costs import TOKEN_PATTERN, tokenize
from dqlite_py.user_sql.parameters import intern_strings

MAX_MATCHES_PER_ROW: Final = 20_000  # in one row: three seconds for snippet()
_MAX_COPIED_BYTES: Final = 1 << 34  # both functions copy their whole result for each match
_FUNCTIONS: Final = ("snippet", "highlight")
_MAY_CALL: Final = re.compile(r'(?:snippet|highlight)["`\]]?[\s\ufeff]*+(?:\(|--|/\*)')
_CHECK: Final = "fts5_check_matches"
_REWRITABLE: Final = ("select", "with", "values", "insert", "replace", "update", "delete")
_BEFORE_TABLE: Final = frozenset(("into", "with", "recursive", "table", "exists", "references", "from", "join", "."))
_MARK: Final = "/*\x02*/"
_END: Final = f" END{_MARK}"
_M: Final = re.escape(_MARK)  # the first marker is missing at the start of a column name
_ADDED: Final = re.compile(rf"(?:{_M})?CASE{_M}WHEN {_CHECK}\(.*?\){_M}THEN | END{_M}", re.DOTALL)


def register_match_limit_function(connection: apsw.Connection) -> None:
    """Register the FTS5 function that refuses rows with too many matches for snippet().

    ``add_match_count_checks`` inserts calls of this function before snippet() and highlight().
    """
    connection.register_fts5_function(_CHECK, _check)


def _check(api: apsw.FTS5ExtensionApi, /, *_values: object) -> int:
    matches = api.inst_count
    # Sizes are in tokens. Eight bytes for each is an estimate that includes the markup.
    if matches > MAX_MATCHES_PER_ROW or matches * api.column_size() * 8 > _MAX_COPIED_BYTES:
        raise apsw.TooBigError(
            f"a row has {matches} matches, too many for snippet() or highlight(): "
            "search for a rarer term, or split the document"
        )
    return 1


def add_match_count_checks(sql: str, fts3_fts4_tables: Container[str]) -> str:
    """Return ``sql`` with a match count check around each call of snippet() or highlight().

    Calls on FTS3 and FTS4 tables need no check.
    """
    lowered = sql.lower()
    if ("snippet" not in lowered and "highlight" not in lowered) or not _MAY_CALL.search(lowered):
        return sql
    tokens = tokenize(sql)
    words = intern_strings(token.strip('"`[]').lower() if token[0] != "'" else "'" for token in tokens)
    if not _is_rewritable(words):
        return sql
    starts = array("I", (found.start() for found in TOKEN_PATTERN.finditer(sql) if found[1]))
    insertions: list[tuple[int, str]] = []
    # For each open parenthesis: the index of the function name token.
    open_calls: list[int | None] = []
    for at, text in enumerate(tokens):
        if text == "(":
            table_end = at + (3 if words[at + 2 : at + 3] == ["."] else 1)
            is_call = at > 1 and words[at - 1] in _FUNCTIONS and words[at - 2] not in _BEFORE_TABLE
            is_call = is_call and words[table_end + 1 : table_end + 2] == [","]
            open_calls.append(at - 1 if is_call and words[table_end] not in fts3_fts4_tables else None)
        elif text == ")" and open_calls and (name := open_calls.pop()) is not None:
            if words[at + 1 : at + 3] == ["as", "("]:
                continue  # the columns of a CTE
            table = tokens[name + 2 : name + (5 if words[name + 3] == "." else 3)]
            check = f"{_CHECK}({''.join(table)})"
            insertions.append((starts[name], f"{_MARK}CASE{_MARK}WHEN {check}{_MARK}THEN "))
            insertions.append((starts[at] + 1, _END))
    parts, end = [], 0
    for offset, text in sorted(insertions):
        parts += [sql[end:offset], text]
        end = offset
    return "".join((*parts, sql[end:]))


def _is_rewritable(words: list[str]) -> bool:
    """Return whether checks may be added to a statement's snippet() and highlight() calls.

    The checks limit the number of matches per row. ``words`` are the statement's tokens. The result
    is False for statements that store their expressions in the schema, such as CREATE VIEW, because
    the checks would be stored too.
    """
    first = [word for word in words[:12] if word != ";"]
    return bool(first) and (first[0] in _REWRITABLE or first[:2] == ["create", "table"])


def remove_match_count_checks(text: str) -> str:
    """Remove the checks that were inserted around snippet() and highlight() calls from ``text``.

    ``text`` is a result column name or a part of a statement.
    """
    return _ADDED.sub("", text) if _MARK in text else text
