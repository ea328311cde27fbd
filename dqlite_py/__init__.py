"""A Raft-replicated SQLite that serves the etcd v3 API, and SQL to applications.

``dqlite_py.connect`` and the other PEP 249 names come from ``dqlite_py.client``. ``Node`` comes
from ``dqlite_py.server.embedded``, and ``redirect`` from ``dqlite_py.client.redirection``. All of them are imported
on first access, because every server imports this package and none needs the driver.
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
    "OutcomeUnknown", "PrepareProtocol", "ProgrammingError", "Row", "Time", "TimeFromTicks",
    "Timestamp", "TimestampFromTicks", "Transaction", "TransactionLost", "Warning", "aconnect",
    "adapt", "adapters", "apilevel", "complete_statement", "connect", "converters",
    "enable_callback_tracebacks", "paramstyle", "redirect", "register_adapter",
    "register_converter", "sqlite_version", "sqlite_version_info", "threadsafety",
]  # fmt: skip
if sys.platform == "linux":  # elsewhere only the driver works, and `import *` must not fail
    __all__ += ["Node"]

if TYPE_CHECKING:
    from dqlite_py.client import *  # noqa: F403
    from dqlite_py.client.redirection import redirect as redirect
    from dqlite_py.server.embedded import Node as Node

    __version__: str
else:
    # sqlite3's constants complete ``__all__``, so it is computed on access too.
    _STATIC_NAMES = globals().pop("__all__")

    # Type checkers must not see this function, or they would accept every misspelled name.
    def __getattr__(name: str) -> object:
        if name == "__version__":
            return import_module("dqlite_py.version").PRODUCT_VERSION
        if name == "__all__":
            return [*_STATIC_NAMES, *filter(_is_constant, dir(import_module("sqlite3")))]
        if name == "Node":
            return import_module("dqlite_py.server.embedded").Node
        if name == "redirect":
            return import_module("dqlite_py.client.redirection").redirect
        if name == "dbapi2":
            return import_module("dqlite_py.client")
        if name == "version_info" or _is_constant(name):  # Python 3.14 has no version_info
            return getattr(import_module("sqlite3"), name)
        if name in _STATIC_NAMES:
            return getattr(import_module("dqlite_py.client"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*__getattr__("__all__"), "__version__", *(name for name in globals() if name.startswith("__"))})

    def _is_constant(name: str) -> bool:
        return name.startswith(("SQLITE_", "LEGACY_"))
