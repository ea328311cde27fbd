"""Hrana's errors, and their translation from the errors of the driver."""

from __future__ import annotations

import json
from typing import Final

from dqlite_py.replica.sqlite.statement_errors import SQLITE_BUSY_SNAPSHOT
from dqlite_py.sql.session import exceptions

MAX_MESSAGE_CHARS: Final = 2000
_SQLITE_PREFIX: Final = "SQLITE_"


class HranaError(Exception):
    """The failure of a statement, or with ``status`` of a whole HTTP request.

    ``code`` is one of SQLite's extended result codes, or a code of docs/hrana.md.
    """

    def __init__(self, code: str, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.status = status

    def to_json(self, max_chars: int = MAX_MESSAGE_CHARS) -> str:
        """Return the protocol's error object."""
        return json.dumps(self._fields(max_chars))

    def to_body(self) -> bytes:
        """Return the body of an HTTP error response. Go's client reads only its field ``error``."""
        fields = self._fields(MAX_MESSAGE_CHARS)
        return json.dumps({**fields, "error": fields["message"]}).encode()

    def _fields(self, max_chars: int) -> dict[str, str]:
        code, message = self.code, self.message[:max_chars]
        if not code.startswith(_SQLITE_PREFIX):  # Go's client drops the code
            return {"message": f"{code}: {message}", "code": code}
        # As on libSQL's server, `code` is the primary result code.
        return {"message": message, "code": "_".join(code.split("_")[:2]), "extended_code": code}


def from_driver_error(error: exceptions.Error, database: str) -> HranaError:
    """Translate an error of the driver. Only OUTCOME_UNKNOWN may have committed the statement."""
    message = str(error)
    if isinstance(error, exceptions.OutcomeUnknown):
        return HranaError("OUTCOME_UNKNOWN", message)
    if isinstance(error, exceptions.TransactionLost) and error.sqlite_errorcode != SQLITE_BUSY_SNAPSHOT:
        return HranaError("TRANSACTION_LOST", message)
    if exceptions.is_permission_denied(error):
        return HranaError("SQLITE_AUTH", message)
    if error.sqlite_errorname:
        return HranaError(error.sqlite_errorname, message)
    if exceptions.is_no_such_database(error):
        advice = f"Check the URL, or run `dqlite-py sql {database} --create`"
        return HranaError("DATABASE_NOT_FOUND", f"no such database: {database}. {advice}")
    return HranaError("REQUEST_FAILED", message)
