"""Backup on the client: download a consistent copy of a database as a SQLite file."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final

from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.lib.sqltext.server_objects import is_server_object
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.exceptions import OperationalError
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.server_errors import describe_failure
from dqlite_py.sql.session.transport import BACKUP_RPC, CallFailed

_TABLES_QUERY: Final = "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT GLOB '_dqlite_sqlite_*'"


async def download_database(
    servers: FailoverClient, name: str, write: Callable[[bytes], Any], *, local: bool = False
) -> None:
    """Download a consistent copy of a database file, and pass each chunk to ``write``.

    A ``local`` copy needs no leader, but may lack the latest writes.

    Raises OperationalError if the download is cut off or its checksum does not match. The data
    written so far must then be discarded.
    """
    request = sql_pb2.BackupRequest(database=name, local=local)
    stream, response = await servers.call_server_stream(BACKUP_RPC, request)
    digest, expected = hashlib.sha256(), b""
    while response is not None:
        digest.update(response.data)
        write(response.data)
        expected = response.sha256
        try:
            response = await stream.receive()
        except CallFailed as failure:
            raise OperationalError(
                f"the download of database {name} was cut off: {describe_failure(failure)}"
            ) from None
    if digest.digest() != expected:
        raise OperationalError(f"the download of database {name} does not match its SHA-256 checksum. Retry it")


def drop_internal_tables(path: str) -> None:
    """Drop the server's own tables from a downloaded database file. A member of the previous release sends them.

    The table that names the SQLite version stays: without it, a restore would keep another version's indexes.
    """
    # If the local SQLite is too old to read the file, the internal tables remain.
    with suppress(sqlite3.DatabaseError), closing(sqlite3.connect(path)) as connection:
        tables = connection.execute(_TABLES_QUERY).fetchall()
        for name in filter(is_server_object, (name for (name,) in tables)):
            connection.execute(f"DROP TABLE {quote_identifier(name)}")
