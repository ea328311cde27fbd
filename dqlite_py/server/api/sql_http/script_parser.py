"""Splitting of a request's SQL strings into single statements.

A client sends an array of strings and gets one result for each. A string may hold several
statements, called steps here. The string's result is that of its last step, or its first error.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import Final, NamedTuple

from dqlite_py.lib import sqltext
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.sqltext import CONTROL_VERBS, TransactionControl, analyze
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_ERROR, SQLITE_RANGE
from dqlite_py.server.api.sql_http.json_codec import COPIED_PARAMETERS_MESSAGE, MAX_COPIED_PARAMETER_BYTES
from dqlite_py.sql.engine.dry_run import dry_run_on_empty_database
from dqlite_py.sql.engine.statements import never_late
from dqlite_py.sql.session.session_state import STORED_PRAGMAS

NESTED_BEGIN_MESSAGE: Final = "cannot start a transaction within a transaction"  # SQLite's text


class ScriptStep(NamedTuple):
    """One statement of a script, with its parameters."""

    sql: str
    ends_string: bool
    parameters: Sequence[pb.Parameters] = ()
    control: TransactionControl | None = None
    error: pb.StatementError | None = None  # if set, the step fails with it instead of running

    @property
    def parameter_bytes(self) -> int:
        """The size of the parameters. Each step of a string has its own copy of the named ones."""
        return sum([run.ByteSize() for run in self.parameters])

    def to_statement(self) -> pb.Statement:
        """Return this statement and its parameters as a protobuf Statement message."""
        return pb.Statement(sql=self.sql, parameters=self.parameters)


def statement_error(message: str, code: int = SQLITE_ERROR) -> pb.StatementError:
    """Build a StatementError like those of SQLite, for an error that the server detects itself."""
    return pb.StatementError(code=code, message=message, offset=-1)


def begins_transaction(sql: str) -> bool:
    """Return whether a statement is meant to be BEGIN or SAVEPOINT, even if its syntax is wrong."""
    return analyze(sql).first_word in {"BEGIN", "SAVEPOINT"}


def sets_foreign_keys(sql: str) -> bool:
    """Return whether a statement sets PRAGMA foreign_keys."""
    pragma = analyze(sql).pragma
    return pragma is not None and pragma.name == "foreign_keys" and pragma.value is not None


def needs_script_runner(strings: Sequence[pb.Statement], *, is_atomic: bool = False) -> bool:
    """Return whether a request must run as a script, rather than as independent single statements.

    That is the case if one of its SQL strings holds transaction control or several statements. If the
    request ``is_atomic``, it is also the case if a pragma may change the connection between statements.
    """
    for sql, _ in groupby(map(attrgetter("sql"), strings)):
        analysis = analyze(sql)
        if analysis.first_word == "END" or analysis.first_word in CONTROL_VERBS:
            return True
        if is_atomic and len(strings) > 1 and analysis.pragma is not None and analysis.pragma.name in STORED_PRAGMAS:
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
        if given.positional and (len(parts) > 1 or analyze(parts[0]).control):
            yield from _with_shared_values(parts, given.positional)
            continue
        for number, sql in enumerate(parts, 1):
            parameters: Sequence[pb.Parameters] = string.parameters
            if given.named and len(parts) > 1:
                named = {name: given.named[name] for name in analyze(sql).parameter_keys if name in given.named}
                parameters = [pb.Parameters(named=named)]
            yield _step(sql, parameters, is_last=number == len(parts))


def list_steps(strings: Sequence[pb.Statement]) -> list[ScriptStep]:
    """Return all steps of a request. Raises GrpcError if the copies of its parameters are too large."""
    steps, left_bytes = [], MAX_COPIED_PARAMETER_BYTES + sum([string.ByteSize() for string in strings])
    for step in split_into_steps(strings):
        left_bytes -= step.parameter_bytes
        if left_bytes < 0:
            raise GrpcError(Code.INVALID_ARGUMENT, COPIED_PARAMETERS_MESSAGE)
        steps.append(step)
    return steps


def _step(sql: str, parameters: Sequence[pb.Parameters], *, is_last: bool) -> ScriptStep:
    control = analyze(sql).control
    if control is None and begins_transaction(sql):
        refusal = dry_run_on_empty_database([(sql, ())], is_late=never_late)  # for SQLite's own message
        message = f"syntax error in {sql!r:.100}" if refusal is None else refusal.message
        return ScriptStep(sql, is_last, error=statement_error(message))
    return ScriptStep(sql, is_last, parameters, control)


def _with_shared_values(parts: list[str], values: Sequence[pb.Value]) -> Iterator[ScriptStep]:
    """Pair each statement of a multi-statement SQL string with its positional parameters.

    The statements take their parameters from ``values`` in order, one for each placeholder. If the
    number of values is wrong, this yields only one item, which carries the error.
    """
    counts = [analyze(sql).parameters.total for sql in parts]
    if sum(counts) != len(values):
        message = (
            f"cannot bind parameters: the string has {sum(counts)} placeholders, but {len(values)} values were supplied"
        )
        begin = next(filter(begins_transaction, parts), "")
        yield ScriptStep(begin, ends_string=True, error=statement_error(message, SQLITE_RANGE))
        return
    remaining = iter(values)
    for number, (sql, count) in enumerate(zip(parts, counts, strict=True), 1):
        parameters = [pb.Parameters(positional=islice(remaining, count))] if count else []
        yield _step(sql, parameters, is_last=number == len(parts))
