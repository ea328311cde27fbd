"""``PRAGMA database_list`` on a redirected connection. Only the client knows the path of the file."""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from dqlite_py.lib.sqltext import DML_VERBS, Analysis, analyze, fold_case, tokens, unquote
from dqlite_py.sql.session.rows import ResultSet

_TABLE: Final = "pragma_database_list"
_TEMPORARY_TABLE: Final = (["temp", "table"], ["temporary", "table"])


def pragma_rows(analysis: Analysis, path: str, *, has_temp: bool) -> ResultSet | None:
    """Return the result of the pragma, or None for any other statement."""
    pragma = analysis.pragma
    if pragma is None or pragma.name != "database_list" or pragma.schema not in {None, "main", "temp"}:
        return None
    description = tuple((name, None, None, None, None, None, None) for name in ("seq", "name", "file"))
    return ResultSet.from_local_rows(description, [(0, "main", path), (1, "temp", "")][: 1 + has_temp])


def with_path(analysis: Analysis, path: str, *, has_temp: bool) -> Analysis:
    """Return a statement in which the table ``pragma_database_list`` reports ``path``.

    Other statements are returned unchanged. So is a view or a trigger, in which servers refuse the table.
    """
    if not analysis.mentions_pragma or analysis.verb not in {"SELECT", "VALUES", "CREATE", *DML_VERBS}:
        return analysis
    literal = path.replace("'", "''")
    rows = f"SELECT 0 AS seq, 'main' AS name, '{literal}' AS file" + (" UNION ALL SELECT 1, 'temp', ''" * has_temp)
    sql, found = analysis.sql, list(tokens(analysis.sql))
    words = [fold_case(unquote(token[0])) for token in found]
    first = _query_start(analysis, words)
    uses = [at for at, word in enumerate(words) if word == _TABLE and at > first]
    if not uses:
        return analysis
    for at in reversed(uses):  # a common table expression has neither a schema nor arguments
        start = found[at - 2] if words[at - 2 : at] in (["main", "."], ["temp", "."]) else found[at]
        end = found[at + 2] if words[at + 1 : at + 3] == ["(", ")"] else found[at]
        sql = f"{sql[: start.start()]}{found[at][0]}{' ' * (end is not found[at])}{sql[end.end() :]}"
    if words[first] != "with":
        position = found[first].start()
        return analyze(f"{sql[:position]}WITH {_TABLE} AS ({rows}) {sql[position:]}")
    position = found[first + (words[first + 1] == "recursive")].end()
    return analyze(f"{sql[:position]} {_TABLE} AS ({rows}), {sql[position:]}")


def _query_start(analysis: Analysis, words: list[str]) -> int:
    """Return the index of the word where a WITH clause can begin, or the number of words if there is none."""
    first = words.index(analysis.first_word.lower())
    if analysis.verb != "CREATE":
        return first
    head = list(takewhile(lambda word: word != "(", words))
    is_table = head[first + 1 : first + 2] == ["table"] or head[first + 1 : first + 3] in _TEMPORARY_TABLE
    return head.index("as") + 1 if is_table and "as" in head else len(words)
