"""Splitting of a request's SQL strings into single statements, and tracking of their transactions.

A client sends an array of strings and gets one result for each. A string may hold several
statements, called steps here. The string's result is that of its last step, or its first error.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from dqlite_py import sqltext
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sqlite.user.dry_run import dry_run_on_empty_database
from dqlite_py.sqlite.user.statements import SQLITE_ERROR
from dqlite_py.sqltext import statement_pattern
from dqlite_py.sqltext.transaction_control import (
    TOKEN,
    TRANSACTION_CONTROL_START,
    TransactionControl,
    parse_transaction_control,
)

SQLITE_RANGE: Final = 25
NESTED_BEGIN_MESSAGE: Final = "cannot start a transaction within a transaction"  # SQLite's text
_MAX_VARIABLES: Final = 32766  # SQLite's limit
BEGIN_PATTERN: Final = statement_pattern(r"(?:begin|savepoint)\b")
FOREIGN_KEYS_PRAGMA_PATTERN: Final = statement_pattern(r"pragma\s+(?:main\s*\.\s*)?foreign_keys\s*[=(]")


class ScriptStep(NamedTuple):
    """One statement of a script, with its parameters."""

    sql: str
    ends_string: bool
    parameters: Sequence[pb.Parameters] = ()
    control: TransactionControl | None = None
    error: pb.StatementError | None = None  # if set, the step fails with it instead of running

    def to_statement(self) -> pb.Statement:
        """Return this statement and its parameters as a protobuf Statement message."""
        return pb.Statement(sql=self.sql, parameters=self.parameters)


def statement_error(message: str, code: int = SQLITE_ERROR) -> pb.StatementError:
    """Build a StatementError like those of SQLite, for an error that the server detects itself."""
    return pb.StatementError(code=code, message=message, offset=-1)


def parse_placeholders(sql: str) -> tuple[int, dict[int, str]]:
    """Return the number of parameters of a SQL statement, and a mapping from position to name for
    its named parameters.

    Positions are assigned as in SQLite, but start at 0. Names are returned without their prefix
    character.
    """
    count = 0
    positions: dict[str, int] = {}
    for token in TOKEN.finditer(sql):
        text = token.group()
        if text == "?":
            count += 1
        elif token.lastgroup == "numbered":
            count = max(count, min(int(text[1:].lstrip("0")[:6] or 0), _MAX_VARIABLES))
        elif token.lastgroup == "named" and text not in positions:
            positions[text] = count
            count += 1
    return count, {position: text[1:] for text, position in positions.items()}


def needs_script_runner(strings: Iterable[pb.Statement]) -> bool:
    """Return whether a request must run as a script, rather than as independent single statements.

    That is the case if one of its SQL strings holds transaction control or several statements. It
    is also the case if PRAGMA foreign_keys is followed by a statement to which the setting must
    apply.
    """
    has_setting = False
    for string in strings:
        sql = string.sql
        if FOREIGN_KEYS_PRAGMA_PATTERN.match(sql):
            has_setting = True
        elif has_setting or TRANSACTION_CONTROL_START.match(sql):
            return True
        if ";" in sql and (end := sqltext.statement_end(sql)) and not sqltext.is_empty(sql[end:]):
            return True
    return False


def split_into_steps(strings: Iterable[pb.Statement]) -> Iterator[ScriptStep]:
    """Split a request's SQL strings into single statements (steps), each with its parameters.

    Every string yields at least one step.
    """
    for string in strings:
        parts = list(sqltext.split_statements(string.sql)) or [""]
        given = string.parameters[0] if string.parameters else pb.Parameters()
        if given.positional and (len(parts) > 1 or parse_transaction_control(parts[0])):
            yield from _with_shared_values(parts, given.positional)
            continue
        for number, sql in enumerate(parts, 1):
            parameters: Sequence[pb.Parameters] = string.parameters
            if given.named and len(parts) > 1:
                _, names = parse_placeholders(sql)
                named = {name: given.named[name] for name in names.values() if name in given.named}
                parameters = [pb.Parameters(named=named)]
            yield _step(sql, parameters, is_last=number == len(parts))


def _step(sql: str, parameters: Sequence[pb.Parameters], *, is_last: bool) -> ScriptStep:
    control = parse_transaction_control(sql)
    if control is None and BEGIN_PATTERN.match(sql):
        refusal = dry_run_on_empty_database([(sql, ())], is_late=bool)  # for SQLite's own message
        message = f"syntax error in {sql!r:.100}" if refusal is None else refusal.message
        return ScriptStep(sql, is_last, error=statement_error(message))
    return ScriptStep(sql, is_last, parameters, control)


def _with_shared_values(parts: list[str], values: Sequence[pb.Value]) -> Iterator[ScriptStep]:
    """Pair each statement of a multi-statement SQL string with its positional parameters.

    The statements take their parameters from ``values`` in order, one for each placeholder. If the
    number of values is wrong, this yields only one item, which carries the error.
    """
    counts = [parse_placeholders(sql)[0] for sql in parts]
    if sum(counts) != len(values):
        message = (
            f"cannot bind parameters: the string has {sum(counts)} placeholders, but {len(values)} values were supplied"
        )
        begin = next(filter(BEGIN_PATTERN.match, parts), "")
        yield ScriptStep(begin, ends_string=True, error=statement_error(message, SQLITE_RANGE))
        return
    remaining = iter(values)
    for number, (sql, count) in enumerate(zip(parts, counts, strict=True), 1):
        parameters = [pb.Parameters(positional=islice(remaining, count))] if count else []
        yield _step(sql, parameters, is_last=number == len(parts))


class TransactionNesting:
    """Tracks the open transaction and the savepoints of one script, by SQLite's rules."""

    def __init__(self) -> None:
        self._began = False  # with BEGIN, not with a savepoint
        self._savepoints: list[str] = []
        self._oldest: dict[str, int] = {}  # the depth of a name; ``_has`` detects a stale entry

    @property
    def is_open(self) -> bool:
        """Whether a transaction is open."""
        return self._began or bool(self._savepoints)

    def apply(self, control: TransactionControl) -> pb.StatementError | None:
        """Update the tracked transaction state for a statement such as BEGIN, COMMIT or SAVEPOINT.

        Returns None if the statement is valid. Otherwise returns the error that SQLite would
        report, for example for a COMMIT outside a transaction.
        """
        verb = control.verb
        if verb == "BEGIN":
            if self.is_open:
                return statement_error(NESTED_BEGIN_MESSAGE)
            self._began = True
        elif verb in {"COMMIT", "ROLLBACK"}:
            if not self.is_open:
                return statement_error(f"cannot {verb.lower()} - no transaction is active")
            self._began, self._savepoints = False, []
        elif self._has(control.savepoint_key):
            control.update_savepoints(self._savepoints)
        elif verb == "SAVEPOINT":
            self._oldest[control.savepoint_key] = len(self._savepoints)
            control.update_savepoints(self._savepoints)
        else:
            return statement_error(f"no such savepoint: {control.savepoint}")
        return None

    def _has(self, key: str) -> bool:
        depth = self._oldest.get(key, 0)
        return self._savepoints[depth : depth + 1] == [key]
