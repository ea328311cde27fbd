"""Classifies statements for the driver.

The first words decide the route: a read goes to the connected member, everything else to the
leader. A mistake there is harmless, because the server refuses a write in a query. Transaction
control is parsed completely, because the driver carries it out itself.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import lru_cache, wraps
from typing import TypeVar

from dqlite_py import lexer
from dqlite_py.client.exceptions import OperationalError, ProgrammingError
from dqlite_py.lexer import split as split  # also imported from here
from dqlite_py.transaction_control import Control, control_of

READS = {"SELECT", "VALUES", "EXPLAIN"}
AFTER_WITH = READS | {"INSERT", "REPLACE", "UPDATE", "DELETE"}
# The pragmas that change a database; with the first ones that takes a value. All others ask, or are
# settings of one connection: the server says which of them it takes.
PRAGMAS_SETTING = {"USER_VERSION", "APPLICATION_ID", "CHANGE_LOG"}
PRAGMAS_DOING = {"DEFER_FOREIGN_KEYS", "INCREMENTAL_VACUUM", "OPTIMIZE"}

_QUOTED = r"""'[^']*+'?|"[^"]*+"?|`[^`]*+`?|\[[^\]]*+\]?|--[^\n]*+|/\*.*?(?:\*/|\Z)"""
_PLAIN_VERB = re.compile(r"\s*+(?!with\b|rollback\b)(\w+)", re.IGNORECASE)
_NAME_CHARACTER = r"[\w$\x80-\U0010ffff]"
_UNTIL_PARAMETER = re.compile(
    rf"""(?>[^'"`\[/:@$-]++|{_QUOTED}|(?<={_NAME_CHARACTER})\$|[:@$](?!{_NAME_CHARACTER})|[/-])*+"""
    rf"(?:[:@$]({_NAME_CHARACTER}++)|\Z)",
    re.DOTALL,
)
# Everything up to the next parenthesis, except for pairs that contain no other.
_FLAT = rf"""[^()'"`\[/-]++|{_QUOTED}|[/-]"""
_UNTIL_PARENTHESIS = re.compile(rf"(?>{_FLAT}|\((?>{_FLAT})*+\))*+", re.DOTALL)

T = TypeVar("T")
KNOWN_MAX = 256
KNOWN_CHARACTERS_MAX = 4096  # of one text: a dump has rows of megabytes


def remembered(tell: Callable[[str], T]) -> Callable[[str], T]:
    """Keep what ``tell`` returns for the latest texts that are not long."""
    known = lru_cache(KNOWN_MAX)(tell)

    @wraps(tell)
    def told(sql: str) -> T:
        return known(sql) if len(sql) <= KNOWN_CHARACTERS_MAX else tell(sql)

    return told


def tokens(sql: str) -> Iterator[str]:
    """Return the tokens of ``sql`` without blanks and comments."""
    return (found.group() for found in lexer.tokens(sql))


@remembered
def verb(sql: str) -> str:
    """Return the word that says what the statement does, in capitals; empty if there is none.

    After WITH it is that of the main statement. ROLLBACK TO is one word: it ends no transaction.
    """
    if plain := _PLAIN_VERB.match(sql):
        return plain[1].upper()
    words = tokens(sql)
    first = next((word for word in words if word != ";"), "").upper()
    if first == "WITH":
        return next((word for word in _outer_words(sql) if word in AFTER_WITH), first)
    if first == "ROLLBACK" and "TO" in map(str.upper, words):
        return "ROLLBACK TO"
    return first


def _outer_words(sql: str) -> Iterator[str]:
    """Yield the tokens outside of parentheses in capitals, without tokenizing what is inside."""
    position = depth = 0
    while token := lexer.TOKEN.match(sql, position):
        word, position = token.group(), token.end()
        depth += {"(": 1, ")": -1}.get(word, 0)
        if depth == 0:
            yield word.upper()
        elif skipped := _UNTIL_PARENTHESIS.match(sql, position):
            position = skipped.end()


@remembered
def reads(sql: str) -> bool:
    """Tell whether the statement only reads; False if in doubt."""
    what = verb(sql)
    if what != "PRAGMA":
        return what in READS
    words = [word.upper() for word in tokens(sql) if word != ";"]
    if "." in words:  # PRAGMA schema.name
        del words[1:3]
    name = words[1] if len(words) > 1 else ""
    return name not in PRAGMAS_DOING and not (name in PRAGMAS_SETTING and len(words) > 2)


@remembered
def parameter_names(sql: str) -> tuple[str, ...]:
    """Return the names of parameters, which stand behind ``:``, ``@`` or ``$``."""
    return tuple(dict.fromkeys(filter(None, _UNTIL_PARAMETER.findall(sql))))


def require_single(sql: str) -> str:
    """Return the only statement in ``sql``. Raises ProgrammingError if there are several."""
    first, *others = split(sql)
    if others:
        raise ProgrammingError("You can only execute one statement at a time.")  # sqlite3's text
    return first


@remembered
def control(sql: str) -> Control:
    """Parse a transaction control statement, which the driver may carry out without SQLite.

    Raises ProgrammingError for several statements, OperationalError for a syntax error.
    """
    parsed = control_of(require_single(sql))
    if parsed is None:
        raise OperationalError(f"syntax error in {sql.strip():.100}", 1, "SQLITE_ERROR")
    return parsed


def quoted(name: str) -> str:
    """Return a name as it stands in SQL."""
    return '"' + name.replace('"', '""') + '"'


def is_complete(text: str) -> bool:
    """Tell whether ``text`` ends with a whole statement, so that a shell can send it."""
    statements = list(split(text))
    return not statements or lexer.statement_end(statements[-1]) is not None
