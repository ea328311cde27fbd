"""The blocking SQLAlchemy dialects, on which the asyncio dialect also builds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy import URL, Engine, event, exc, pool
from sqlalchemy.dialects import registry
from sqlalchemy.dialects.sqlite.base import SQLiteDialect

import dqlite_py.client
from dqlite_py.sql.session.exceptions import Error, is_permission_denied
from dqlite_py.sql.session.settings import ISOLATION_LEVELS, LEGACY_TRANSACTION_CONTROL

CONSISTENCY_OPTION = "dqlite_consistency"
AUTOCOMMIT = "AUTOCOMMIT"
# In SQLite this level matters only with a shared cache. Here it is treated as DEFERRED.
READ_UNCOMMITTED = "READ UNCOMMITTED"
INTERNAL_TABLE_PREFIX = "_dqlite_"


class DqliteDialect(SQLiteDialect):
    """The SQLAlchemy dialect for ``dqlite://HOST,.../DATABASE``.

    To give each server its own port, add servers as ``?host=HOST:PORT``. Every setting of
    ``dqlite_py.connect`` can be given in the URL or in ``connect_args``. The execution option
    ``dqlite_consistency`` sets the consistency level of reads.
    """

    driver = "dqlite"
    supports_statement_cache = True
    returns_native_bytes = True
    supports_server_side_cursors = False
    # executemany() returns the rows of RETURNING in the order of its parameters, which a multi-row
    # INSERT in SQLite does not guarantee. The ORM can thus insert many objects, and get their keys,
    # in one call.
    use_insertmanyvalues = False
    insert_executemany_returning = True
    insert_executemany_returning_sort_by_parameter_order = True
    update_executemany_returning = True
    delete_executemany_returning = True

    @classmethod
    def import_dbapi(cls) -> Any:
        """Return the driver's DB-API module."""
        return dqlite_py.client

    @classmethod
    def get_async_dialect_cls(cls, url: URL) -> Any:
        """Return the dialect that ``create_async_engine`` uses for the same URL."""
        del url
        return registry.load("dqlite.aio")  # by its entry point, because it imports this module

    @classmethod
    def get_pool_class(cls, url: URL) -> type[pool.Pool]:
        """Return ``QueuePool``, SQLAlchemy's usual pool for networked databases."""
        del url
        return pool.QueuePool

    @classmethod
    def engine_created(cls, engine: Engine) -> None:
        """Let no result of one checkout block the writes of the next, which cannot close it."""
        if isinstance(engine.pool, pool.StaticPool | pool.SingletonThreadPool):
            return  # their checkouts overlap on one connection, so its queries may still be in use

        @event.listens_for(engine, "checkin")
        def forget_queries(dbapi_connection: Any, _: object) -> None:
            if dbapi_connection is not None:  # None after an invalidation
                dbapi_connection.session.queries.unfinished.clear()

    def create_connect_args(self, url: URL) -> Any:
        """Return the arguments for ``connect``: the same URL with the scheme ``dqlite``."""
        own = url.set(drivername="dqlite").render_as_string(hide_password=False)
        return [own], {}

    def on_connect(self) -> Callable[[Any], None]:
        """Return a hook that configures each new connection for SQLAlchemy's nested transactions.

        In SQLite, releasing the outermost savepoint commits. The hook turns that off, so a
        savepoint from ``begin_nested()`` stays part of SQLAlchemy's enclosing transaction.
        """

        def configure(dbapi_connection: Any) -> None:
            dbapi_connection.emulation.serves_framework = True

        return configure

    def do_commit(self, dbapi_connection: Any) -> None:
        """Commit, and leave no transaction behind if that fails.

        After a failed commit SQLAlchemy returns the connection to the pool without a rollback.
        """
        try:
            dbapi_connection.commit()
        except BaseException:
            if dbapi_connection.in_transaction and not dbapi_connection.closed:
                dbapi_connection.rollback()
            raise

    def _get_server_version_info(self, connection: Any) -> tuple[int, ...]:
        try:
            version = connection.exec_driver_sql("SELECT sqlite_version()").scalar()
        except exc.OperationalError as error:
            if not (isinstance(error.orig, Error) and is_permission_denied(error.orig)):
                raise
            return dqlite_py.client.sqlite_version_info  # a write-only user cannot run the query
        return tuple(map(int, version.split(".")))

    def get_table_names(
        self, connection: Any, schema: str | None = None, sqlite_include_internal: bool = False, **options: Any
    ) -> list[str]:
        """Return the names of all tables except the servers' internal ones."""
        names = super().get_table_names(  # type: ignore[no-untyped-call]
            connection, schema, sqlite_include_internal, **options
        )
        return [name for name in names if not name.startswith(INTERNAL_TABLE_PREFIX)]

    def get_isolation_level_values(self, dbapi_connection: Any) -> Any:
        """Return the isolation levels that ``set_isolation_level`` accepts."""
        del dbapi_connection
        return [*ISOLATION_LEVELS, AUTOCOMMIT, READ_UNCOMMITTED]

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        """Set the isolation level for the connection's future transactions."""
        if level == AUTOCOMMIT:
            dbapi_connection.autocommit = True
            return
        is_always_open = dbapi_connection.emulation.transactional_mode is False
        dbapi_connection.autocommit = False if is_always_open else LEGACY_TRANSACTION_CONTROL
        dbapi_connection.isolation_level = "DEFERRED" if level == READ_UNCOMMITTED else level

    def get_isolation_level(self, dbapi_connection: Any) -> Any:
        """Return the connection's isolation level, or AUTOCOMMIT."""
        return AUTOCOMMIT if dbapi_connection.autocommit else dbapi_connection.isolation_level or "DEFERRED"

    def detect_autocommit_setting(self, dbapi_conn: Any) -> bool:
        """Return whether the connection is in autocommit mode."""
        return bool(dbapi_conn.autocommit)

    def do_execute(self, cursor: Any, statement: str, parameters: Any, context: Any = None) -> None:
        """Run a statement with the consistency level from its execution options."""
        options = {} if context is None else context.execution_options
        cursor.execute(statement, parameters, consistency=options.get(CONSISTENCY_OPTION))

    def is_disconnect(self, e: Exception, connection: Any, cursor: Any) -> bool:
        """Return whether the pool must discard the connection, because it is closed or has lost temporary tables.

        Any other connection fails over by itself, and a rollback clears a lost transaction.
        """
        del cursor
        if not (isinstance(e, dqlite_py.client.Error) and connection):
            return False
        return bool(connection.closed or connection.session.temporary_tables.are_lost)


class SqliteNamedDialect(DqliteDialect):
    """The dialect ``sqlite+dqlite://``, for programs that test whether a URL starts with "sqlite"."""

    supports_statement_cache = True
