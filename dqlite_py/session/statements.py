"""Classification of statements for the driver.

The first words decide the route: a read goes to the connected member, everything else to the
leader. A wrong guess is harmless, because the server refuses a write in a query. Transaction
control is parsed completely, because the driver executes it itself.
"""

from __future__ import annotations

import re

from dqlite_py.session.exceptions import Error, ProgrammingError, generic_sqlite_error
from dqlite_py.sqltext import QUOTED_OR_COMMENT, READ_VERBS, cache_by_sql, split_statements, statement_verb, token_texts
from dqlite_py.sqltext.transaction_control import TransactionControl, parse_transaction_control

# The pragmas that change a database. All other pragmas read a value or configure a connection, and
# the server decides which of those it accepts.
PRAGMAS_THAT_WRITE_WITH_VALUE = {"USER_VERSION", "APPLICATION_ID", "CHANGE_LOG"}
PRAGMAS_THAT_ALWAYS_WRITE = {"DEFER_FOREIGN_KEYS", "INCREMENTAL_VACUUM", "OPTIMIZE"}

_MAY_BE_SEVERAL = re.compile(r"^more than one statement|syntax error$|^unrecognized token")
_NAME_CHARACTER = r"[\w$\x80-\U0010ffff]"
_UNTIL_PARAMETER = re.compile(
    rf"""(?>[^'"`\[/:@$-]++|{QUOTED_OR_COMMENT}"""
    rf"""|(?<={_NAME_CHARACTER})\$|[:@$](?!{_NAME_CHARACTER})|[/-])*+"""
    rf"(?:[:@$]({_NAME_CHARACTER}++)|\Z)",
    re.DOTALL,
)


@cache_by_sql
def is_read_only(sql: str) -> bool:
    """Return whether the statement only reads; False if in doubt."""
    kind = statement_verb(sql)
    if kind != "PRAGMA":
        return kind in READ_VERBS
    words = [word.upper() for word in token_texts(sql) if word != ";"]
    if "." in words:  # PRAGMA schema.name
        del words[1:3]
    name = words[1] if len(words) > 1 else ""
    return name not in PRAGMAS_THAT_ALWAYS_WRITE and not (name in PRAGMAS_THAT_WRITE_WITH_VALUE and len(words) > 2)


@cache_by_sql
def begin_takes_write_lock(sql: str) -> bool:
    """Return whether a valid BEGIN statement is IMMEDIATE or EXCLUSIVE."""
    return any(word.upper() in {"IMMEDIATE", "EXCLUSIVE"} for word in list(token_texts(sql))[1:2])


@cache_by_sql
def parameter_names(sql: str) -> tuple[str, ...]:
    """Return the names of a statement's named parameters, without their ``:``, ``@`` or ``$``."""
    return tuple(dict.fromkeys(filter(None, _UNTIL_PARAMETER.findall(sql))))


def require_single_statement(sql: str) -> str:
    """Return the only statement in ``sql``. Raises ProgrammingError if there are several."""
    first, *others = [*split_statements(sql)] or [sql]
    if others:
        raise ProgrammingError("You can only execute one statement at a time.")  # sqlite3's text
    return first


def raise_if_several_statements(sql: str, error: Error) -> None:
    """Raise sqlite3's ProgrammingError if a server has refused ``sql`` because it has several statements."""
    if _MAY_BE_SEVERAL.search(str(error)):
        require_single_statement(sql)


@cache_by_sql
def parse_transaction_control_or_raise(sql: str) -> TransactionControl:
    """Parse a statement such as BEGIN, COMMIT, ROLLBACK, SAVEPOINT or RELEASE.

    The driver checks the syntax itself, because it may carry out the statement without sending it
    to SQLite. Raises ProgrammingError for several statements, and OperationalError for a syntax
    error.
    """
    parsed = parse_transaction_control(require_single_statement(sql))
    if parsed is None:
        raise generic_sqlite_error(f"syntax error in {sql.strip():.100}")
    return parsed
