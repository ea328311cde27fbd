"""A Raft-replicated SQLite that serves the etcd v3 API, and SQL to applications.

``dqlite_py.connect`` and the other PEP 249 names come from ``dqlite_py.client``. ``Node`` comes
from ``dqlite_py.embedded``.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dqlite_py.client import *  # noqa: F403
    from dqlite_py.embedded import Node as Node

# Imported on first access, because every server imports this package and none needs the driver.
_DRIVER_EXPORTS = {
    "BINARY", "DATETIME", "NUMBER", "PARSE_COLNAMES", "PARSE_DECLTYPES", "ROWID", "STRING",
    "AsyncConnection", "AsyncCursor", "Binary",
    "Connection", "Cursor", "DataError", "DatabaseError", "Date", "DateFromTicks", "Error",
    "IntegrityError", "InterfaceError", "InternalError", "NotSupportedError", "OperationalError",
    "OutcomeUnknown", "ProgrammingError", "Row", "Time", "TimeFromTicks", "Timestamp",
    "TimestampFromTicks", "TransactionLost", "Warning", "aconnect", "apilevel", "connect",
    "paramstyle", "register_adapter", "register_converter", "sqlite_version",
    "sqlite_version_info", "threadsafety",
}  # fmt: skip


def __getattr__(name: str) -> Any:
    if name in _DRIVER_EXPORTS:
        return getattr(import_module("dqlite_py.client"), name)
    if name == "Node":
        return import_module("dqlite_py.embedded").Node
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
