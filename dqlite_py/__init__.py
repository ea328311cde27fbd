"""A Raft-replicated SQLite that serves the etcd v3 API, and SQL to applications.

``dqlite_py.connect`` and the other PEP 249 names come from ``dqlite_py.client``. ``Node`` comes
from ``dqlite_py.embedded``. All of them are imported on first access, because every server imports
this package and none needs the driver.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

# ruff: noqa: F405 - the names in __all__ come from the star import
__all__ = [
    "BINARY", "DATETIME", "NUMBER", "PARSE_COLNAMES", "PARSE_DECLTYPES", "ROWID", "STRING",
    "AsyncBlob", "AsyncConnection", "AsyncCursor", "AsyncFeed", "Binary", "Blob", "Connecting",
    "Connection", "Cursor", "DataError", "DatabaseError", "Date", "DateFromTicks", "Error", "Feed",
    "IntegrityError", "InterfaceError", "InternalError", "NotSupportedError", "OperationalError",
    "OutcomeUnknown", "ProgrammingError", "Row", "Time", "TimeFromTicks", "Timestamp",
    "TimestampFromTicks", "Transaction", "TransactionLost", "Warning", "aconnect", "apilevel",
    "connect", "paramstyle", "register_adapter", "register_converter", "sqlite_version",
    "sqlite_version_info", "threadsafety",
]  # fmt: skip
if sys.platform == "linux":  # elsewhere only the driver works, and `import *` must not fail
    __all__ += ["Node"]

if TYPE_CHECKING:
    from dqlite_py.client import *  # noqa: F403
    from dqlite_py.embedded import Node as Node

    __version__: str
else:
    # Type checkers must not see this function, or they would accept every misspelled name.
    def __getattr__(name: str) -> object:
        if name == "__version__":
            return import_module("dqlite_py.version").PRODUCT_VERSION
        if name == "Node":
            return import_module("dqlite_py.embedded").Node
        if name in __all__:
            return getattr(import_module("dqlite_py.client"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*__all__, "__version__", *(name for name in globals() if name.startswith("__"))})
