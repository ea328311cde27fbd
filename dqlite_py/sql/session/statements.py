"""The encoding of a statement and its parameters as messages, and the checks that precede it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from dqlite_py.lib.sqltext import Analysis, TransactionControl
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.exceptions import Error, ProgrammingError, generic_sqlite_error, require_encodable
from dqlite_py.sql.session.values import SEQUENCE_TYPES, encode_parameters_into, may_run_program_code

ParameterValues = Sequence[Any] | Mapping[str, Any]

# Servers refuse requests above their limit (--max-request-bytes, 1.5 MiB by default).
MAX_REQUEST_BYTES = 1 << 20
_PARAMETER_FRAMING_BYTES: Final = 8  # per parameter set; may exceed the set's own size


def require_single_statement(analysis: Analysis) -> None:
    """Raise ProgrammingError if a text has several statements."""
    if not analysis.is_single:
        raise ProgrammingError("You can only execute one statement at a time.")  # sqlite3's text


def require_control(analysis: Analysis) -> TransactionControl:
    """Return the transaction control of a statement that begins like one.

    Raises ProgrammingError for several statements, and OperationalError for a syntax error.
    """
    if analysis.control is None:
        require_single_statement(analysis)
        raise generic_sqlite_error(f"syntax error in {analysis.sql.strip():.100}")
    return analysis.control


def encode_statement(analysis: Analysis, values: ParameterValues = ()) -> sql_pb2.Statement:
    """Return the message for one run of a statement. Raises DataError or ProgrammingError."""
    try:
        statement = sql_pb2.Statement(sql=analysis.sql)
    except UnicodeError:
        require_encodable(analysis.sql)
        raise
    if type(values) is not tuple or values:
        names = () if type(values) in SEQUENCE_TYPES else analysis.parameter_keys
        encode_parameters_into(statement.parameters.add(), values, names)
    return statement


class ChunkEncoder:
    """Collects parameter sets in copies of one statement, each with as many sets as fit into a request.

    After an exception from ``add``, the earlier sets are intact only if ``has_refused_set`` is true.
    """

    def __init__(self, analysis: Analysis) -> None:
        self._analysis = analysis
        self._full: list[sql_pb2.Statement] = []
        self.has_refused_set = False
        self._begin_chunk()

    def _begin_chunk(self) -> None:
        self._last, self._size_bytes = encode_statement(self._analysis), 0
        self._sets = self._last.parameters

    @property
    def has_sets(self) -> bool:
        """Whether a set was added since the last ``take``."""
        return bool(self._sets)

    def add(self, values: ParameterValues) -> None:
        """Encode one parameter set. Raises DataError, ProgrammingError or the exception of an adapter."""
        sets = self._sets
        parameters = sets.add()
        try:
            encode_parameters_into(parameters, values, self._analysis.parameter_keys)
        except Exception as error:
            del sets[-1]
            # Any other exception comes from a signal handler. In sqlite3, too, one may interrupt an adapter.
            self.has_refused_set = isinstance(error, Error) or may_run_program_code(values)
            raise
        own_bytes = parameters.ByteSize() + _PARAMETER_FRAMING_BYTES
        self._size_bytes += own_bytes
        if self._size_bytes > MAX_REQUEST_BYTES and len(sets) > 1:
            self._full.append(self._last)
            self._begin_chunk()
            self._sets.append(parameters)
            self._size_bytes = own_bytes
            del sets[-1]

    def take(self) -> list[sql_pb2.Statement]:
        """Remove and return the chunks of all sets that were added so far."""
        chunks, self._full = [*self._full, self._last] if self._sets else [], []
        self._begin_chunk()
        return chunks
