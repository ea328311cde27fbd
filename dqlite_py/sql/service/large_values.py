"""Parameters that exceed the size of a request, which a transaction's client sends in parts."""

from __future__ import annotations

from typing import Final

from dqlite_py.lib.loop.tenants import FairQuota, Tenant
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_MISUSE, SQLITE_NOMEM, SQLITE_TOOBIG
from dqlite_py.sql.service.machine import whole_request_error

MAX_VALUES_BYTES: Final = 17 << 20  # of one statement: a value of 16 MiB, and the rest of its row
_VALUE_OVERHEAD_BYTES: Final = 192  # of memory
_MAX_PARAMETERS: Final = 1 << 16  # twice SQLite's limit; it bounds the event loop's work for one request
_TOO_MANY: Final = "too many SQL variables"  # SQLite's text
_TOO_LARGE: Final = (
    f"the statement's parameters are too large (the limit is {MAX_VALUES_BYTES >> 20} MiB). "
    "Write large values with blobopen(), or raise --max-request-bytes on the servers"
)
_NO_MEMORY: Final = "the leader has no memory for the statement's parameters, because of other large requests: retry"


class LargeValues:
    """The parts for a transaction's next statement. They count as a request until ``close``. Event loop only."""

    def __init__(self, quota: FairQuota, tenant: Tenant) -> None:
        self._quota, self._tenant = quota, tenant
        self._values: dict[int | str, bytearray] = {}  # by the parameter's position or name
        self._data_bytes = self._charged_bytes = 0

    def add(self, first: pb.TransactRequest.ValuePart) -> None:
        """Append each part of a request to its value. Raises StatementError if that exceeds a limit."""
        if len(first.more) >= _MAX_PARAMETERS:
            raise whole_request_error(SQLITE_TOOBIG, _TOO_MANY)
        for part in (first, *first.more):
            self._append(part)

    def _append(self, part: pb.TransactRequest.ValuePart) -> None:
        key, data = part.name if part.HasField("name") else part.position, part.data
        size_bytes = len(data)
        if self._data_bytes + size_bytes > MAX_VALUES_BYTES:
            raise whole_request_error(SQLITE_TOOBIG, _TOO_LARGE)
        if key not in self._values:
            if len(self._values) == _MAX_PARAMETERS:
                raise whole_request_error(SQLITE_TOOBIG, _TOO_MANY)
            size_bytes += len(part.name.encode()) + _VALUE_OVERHEAD_BYTES
        if not self._quota.try_acquire(self._tenant, size_bytes):
            raise whole_request_error(SQLITE_NOMEM, _NO_MEMORY)
        self._charged_bytes += size_bytes
        self._data_bytes += len(data)
        self._values.setdefault(key, bytearray()).extend(data)

    def move_into(self, request: pb.TransactRequest) -> None:
        """Bind the values in the request's statement. Raises StatementError if they do not belong to it."""
        statement = request.execute if request.HasField("execute") else request.execute_with_callbacks.statement
        try:
            while self._values:
                (key, data), parameters = self._values.popitem(), statement.parameters[0]
                value = parameters.named[key] if isinstance(key, str) else parameters.positional[key]
                if value.HasField("text"):
                    value.text = data.decode()
                else:
                    value.blob = bytes(data)
        except (IndexError, UnicodeError):
            raise whole_request_error(SQLITE_MISUSE, "the parts of a value do not match the next statement") from None

    def close(self) -> None:
        """Discard the parts, and release their memory. The object stays usable."""
        size_bytes, self._values = self._charged_bytes, {}
        self._data_bytes = self._charged_bytes = 0
        if size_bytes:
            self._quota.release(self._tenant, size_bytes)
