"""The SQLite exception for a missing table, re-exported for packages that must not import apsw."""

from __future__ import annotations

from typing import Final

import apsw

# SQLITE_ERROR. For a valid statement of the server, it means that a table or column is missing.
MissingTableError: Final = apsw.SQLError
