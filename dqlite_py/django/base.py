"""The backend's connections, cursors and transactions. Django requires this module's name."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from sqlite3 import PARSE_COLNAMES, PARSE_DECLTYPES
from typing import Any, Final, Self

from django.core.exceptions import ImproperlyConfigured
from django.db import Error
from django.db.backends.sqlite3 import base
from django.db.backends.utils import debug_transaction

import dqlite_py.client
from dqlite_py.client import Connection, Cursor, TransactionLost
from dqlite_py.client.batches import is_plain_container
from dqlite_py.django.client import DatabaseClient, connection_url
from dqlite_py.django.creation import DatabaseCreation
from dqlite_py.django.features import DatabaseFeatures
from dqlite_py.django.operations import DatabaseOperations
from dqlite_py.sql.session.settings import LEGACY_TRANSACTION_CONTROL

# The driver's isolation level for each of Django's transaction modes, while the program has turned autocommit off.
ISOLATION_LEVEL_BY_MODE: Final = {"DEFERRED": "SERIALIZABLE", "EXCLUSIVE": "IMMEDIATE", "IMMEDIATE": "IMMEDIATE"}


@contextmanager
def _deferring_loss() -> Iterator[None]:
    """Suppress TransactionLost while a savepoint is released or rolled back.

    The next statement or the commit raises the error instead. If the end of an inner atomic block
    raised it, Django would swallow it, and later roll the outer block back silently.
    """
    try:
        yield
    except Error as error:
        if not isinstance(error.__cause__, TransactionLost):
            raise


class DatabaseWrapper(base.DatabaseWrapper):
    """Django's wrapper around a connection to a cluster's database."""

    display_name = "dqlite_py"
    client_class = DatabaseClient
    creation_class = DatabaseCreation
    features_class = DatabaseFeatures
    ops_class = DatabaseOperations

    def get_connection_params(self) -> dict[str, Any]:
        """Return the arguments for ``dqlite_py.connect``.

        OPTIONS may contain any of its settings.
        """
        settings = self.settings_dict
        if not settings["NAME"]:
            raise ImproperlyConfigured(
                "settings.DATABASES is improperly configured: set NAME to the name of a database"
            )
        options = {"create": True, **settings["OPTIONS"]}
        requested = str(options.pop("transaction_mode", None) or "").upper()
        mode = requested or "DEFERRED"
        if mode not in ISOLATION_LEVEL_BY_MODE:
            raise ImproperlyConfigured(
                f"invalid transaction_mode {requested!r} in OPTIONS: use one of {', '.join(ISOLATION_LEVEL_BY_MODE)}"
            )
        self.transaction_mode = mode
        self._begin = f"BEGIN {requested}".rstrip()
        self.init_commands = str(options.pop("init_command", "")).split(";")
        for name in ("user", "password"):
            if settings[name.upper()]:
                options[name] = settings[name.upper()]
        return {
            "url": connection_url(settings),
            "detect_types": PARSE_DECLTYPES | PARSE_COLNAMES,
            "foreign_keys": True,
            **options,
            "autocommit": LEGACY_TRANSACTION_CONTROL,
            "isolation_level": None,
        }

    def get_new_connection(self, conn_params: dict[str, Any]) -> Connection:
        """Open a connection in autocommit mode, and run the ``init_command`` statements on it."""
        connection: dqlite_py.client.Connection = dqlite_py.client.connect(**conn_params)
        connection.emulation.serves_framework = True  # a savepoint belongs to its atomic block
        connection.emulation.ddl_begins_transaction = True  # without autocommit, in every transaction mode
        connection.session.policy = connection.session.policy._replace(
            inner_savepoint_requests_write_lock=True, inner_begin_takes_write_lock=True, advances_snapshots=True
        )
        for command in filter(None, map(str.strip, self.init_commands)):
            connection.execute(command)
        return connection

    def get_database_version(self) -> tuple[int, ...]:
        """Return the oldest SQLite version that a server may have."""
        return dqlite_py.client.sqlite_version_info

    def create_cursor(self, name: str | None = None) -> Cursor:
        """Return a cursor that accepts Django's ``%s`` placeholders."""
        del name
        cursor: Cursor = self.connection.cursor(factory=FormatStyleCursor)
        return cursor

    def is_usable(self) -> bool:
        """Return whether the connection is open and has lost no temporary table. It fails over by itself."""
        return not (self.connection.closed or self.connection.session.temporary_tables.are_lost)

    def is_in_memory_db(self) -> bool:
        """Return False, because the database is stored in a cluster."""
        return False

    # --- transactions -----------------------------------------------------------------------
    def _set_autocommit(self, autocommit: bool) -> None:
        with self.wrap_database_errors:
            self.connection.isolation_level = None if autocommit else ISOLATION_LEVEL_BY_MODE[self.transaction_mode]

    def _start_transaction_under_autocommit(self) -> None:
        """Send BEGIN, and leave no transaction behind if that is interrupted, because Django would not end it."""
        was_open = self.connection.in_transaction
        try:
            if self.transaction_mode == "DEFERRED":
                self.cursor().execute(self._begin)
            else:  # the first statement takes the lock, so that a slow view blocks no writer before it
                with debug_transaction(self, self._begin), self.wrap_database_errors:
                    self.connection.run(self.connection.session.begin(takes_write_lock=False, uses_snapshot=False))
        except BaseException:
            if self.connection.in_transaction and not (was_open or self.connection.closed):
                self._rollback()
            raise

    def _savepoint_rollback(self, sid: str) -> None:
        with _deferring_loss():
            super()._savepoint_rollback(sid)

    def _savepoint_commit(self, sid: str) -> None:
        with _deferring_loss():
            super()._savepoint_commit(sid)

    def _commit(self) -> None:
        """Commit, and roll back if interrupted.

        Django itself rolls back only after a database error.
        """
        try:
            super()._commit()
        except Error:
            raise
        except BaseException:
            self._rollback()
            raise


class FormatStyleCursor(Cursor):
    """A cursor that accepts Django's placeholders ``%s`` and ``%(name)s``, and ``%%`` for ``%``."""

    convert_query = base.SQLiteCursorWrapper.convert_query

    def execute(self, sql: str, parameters: Any = None, *, consistency: str | None = None) -> Self:
        """Run a statement. Without parameters, its placeholders are not translated."""
        if parameters is None:
            return super().execute(sql, consistency=consistency)
        names = list(parameters) if isinstance(parameters, Mapping) else None
        converted = self.convert_query(sql, param_names=names)
        return super().execute(converted, parameters, consistency=consistency)

    def executemany(self, sql: str, parameters: Iterable[Any]) -> Self:
        """Run a write statement once for each item of ``parameters``."""
        runs = iter(parameters)
        first = next(runs, None)
        if first is None:
            return super().executemany(self.convert_query(sql), ())
        names = list(first) if isinstance(first, Mapping) else None
        # Only a container is certain to run entirely or not at all if a signal interrupts the call.
        sets = parameters if is_plain_container(parameters) else chain([first], runs)
        return super().executemany(self.convert_query(sql, param_names=names), sets)
