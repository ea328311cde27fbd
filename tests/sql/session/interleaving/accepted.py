"""The complete list of accepted differences from ``sqlite3``.

Each value is the subject of a row in the table "Transactions and results" of docs/sql-reference.md. The
comparison counts every use, and checks the state that an accepted error leaves behind.
"""

from __future__ import annotations

from enum import Enum


class Accepted(Enum):
    EARLY_BEGIN = "The start of a transaction"
    READABLE_BLOB = "`blobopen()` under `query_only`"
    FOREIGN_KEYS = "`PRAGMA foreign_keys` with `autocommit=False`"
    REOPENED = "A statement that ends the transaction of `autocommit=False`"
    NO_TRANSACTION = "`COMMIT` or `ROLLBACK` without a transaction"
    ATOMIC_FAILURE = "An error in `executescript()`, or in `executemany()` with autocommit"
    ENCLOSED_SAVEPOINT = "A savepoint that begins a transaction in SQLAlchemy or Django"
    LOCKED = "The write lock"
    CONFLICT = "An aborted transaction"
    MOVED = "An outdated snapshot"
    REPLAYED = "A failover"
    OTHER_ERROR = "An invalid write while the database is locked"
    INTERNAL_ROWS = "Rows that FTS5 or `DROP TABLE` changes internally"
    RESTORE_REFUSED = "Restoring a schema that uses a replaced built-in"
    NESTED_FILE = "`BEGIN` and `COMMIT` in a file of `.read`"
    FILE_REFUSED = "A file of `.read` with mixed encodings"
