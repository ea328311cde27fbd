"""Tortoise's SQLite engine on a connection of this driver."""

from __future__ import annotations

import aiosqlite
from tortoise.backends.sqlite.client import SqliteClient

import dqlite_py


class Client(SqliteClient):
    async def create_connection(self, with_db: bool) -> None:
        if not self._connection:
            connection = aiosqlite.Connection(self._open, 64)
            self._connection = await connection
            connection.row_factory = dqlite_py.Row  # type: ignore[assignment]
            await self._post_connect()

    def _open(self) -> dqlite_py.Connection:
        return dqlite_py.connect(self.filename, isolation_level=None, foreign_keys=True)


client_class = Client
