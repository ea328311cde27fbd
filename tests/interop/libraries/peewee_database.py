"""A peewee database class for this driver, for peewee and libraries built on it."""

from __future__ import annotations

from typing import Any

from peewee import SqliteDatabase

import dqlite_py


class DqliteDatabase(SqliteDatabase):  # type: ignore[misc]
    """A peewee database that connects to a cluster by URL."""

    def _connect(self) -> Any:
        return dqlite_py.connect(self.database, isolation_level=None, foreign_keys=True)
