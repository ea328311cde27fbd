"""The dialect for blocking programs, and what both have in common."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy import URL, exc, pool
from sqlalchemy.dialects.sqlite.base import SQLiteDialect

import dqlite_py.client
from dqlite_py.client import Connection
from dqlite_py.client.exceptions import Error, is_denied
from dqlite_py.client.settings import ISOLATION_LEVELS
from dqlite_py.sqltext import verb

CONSISTENCY_OPTION = "dqlite_consistency"
AUTOCOMMIT = "AUTOCOMMIT"
# In files it lets connections of one process see each other's writes early, if they share a cache.
READ_UNCOMMITTED = "READ UNCOMMITTED"
LIKE_HEEDS_CASE = "case_sensitive_like"  # a pragma
SERVERS_OWN = "_dqlite_"  # tables of such names


class DqliteDialect(SQLiteDialect):
    """``dqlite://HOST,.../DATABASE``; each HOST:PORT of its own as a further ``?host=``.

    Everything that ``dqlite_py.connect`` takes can stand in the URL or in ``connect_args``. The
    execution option ``dqlite_consistency`` is the consistency of the reads that it is given to.
    """

    driver = "dqlite"
    supports_statement_cache = True
    returns_native_bytes = True
    supports_server_side_cursors = False
    # executemany() gives the rows of RETURNING in the order of its parameters, for which SQLite's
    # INSERT of many VALUES does not vouch: so many objects are one statement, and get their keys.
    use_insertmanyvalues = False
    insert_executemany_returning = True
    insert_executemany_returning_sort_by_parameter_order = True
    update_executemany_returning = True
    delete_executemany_returning = True

    @classmethod
    def import_dbapi(cls) -> Any:
        """Return the driver."""
        return dqlite_py.client

    @classmethod
    def get_async_dialect_cls(cls, url: URL) -> Any:
        """Return what ``create_async_engine`` uses for the same URL."""
        del url
        from dqlite_py.client.sqlalchemy.aio import AsyncDqliteDialect  # it is made of this one

        return AsyncDqliteDialect

    @classmethod
    def get_pool_class(cls, url: URL) -> type[pool.Pool]:
        """Return the pool of databases that are elsewhere."""
        del url
        return pool.QueuePool

    def create_connect_args(self, url: URL) -> Any:
        """Return the arguments of ``connect``: the same URL under the driver's own name."""
        own = url.set(drivername="dqlite").render_as_string(hide_password=False)
        return [own], {}

    def on_connect(self) -> Callable[[Any], None]:
        """Return a hook that keeps ``begin_nested()`` inside the enclosing transaction."""

        def configure(dbapi_connection: Any) -> None:
            dbapi_connection.session.release_commits = False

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
            if not (isinstance(error.orig, Error) and is_denied(error.orig)):
                raise
            return dqlite_py.client.sqlite_version_info  # a write-only user cannot run the query
        return tuple(map(int, version.split(".")))

    def get_table_names(
        self,
        connection: Any,
        schema: str | None = None,
        sqlite_include_internal: bool = False,
        **options: Any,
    ) -> list[str]:
        """Return the names of tables, but for those that servers keep for themselves."""
        names = super().get_table_names(  # type: ignore[no-untyped-call]
            connection, schema, sqlite_include_internal, **options
        )
        return [name for name in names if not name.startswith(SERVERS_OWN)]

    def get_isolation_level_values(self, dbapi_connection: Any) -> Any:
        """Return the names that ``set_isolation_level`` takes."""
        del dbapi_connection
        return [*ISOLATION_LEVELS, AUTOCOMMIT, READ_UNCOMMITTED]

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        """Say how transactions begin from now on."""
        dbapi_connection.autocommit = level == AUTOCOMMIT
        if level != AUTOCOMMIT:
            known = "DEFERRED" if level == READ_UNCOMMITTED else level
            dbapi_connection.isolation_level = known

    def get_isolation_level(self, dbapi_connection: Any) -> Any:
        """Return the level that holds."""
        if dbapi_connection.autocommit:
            return AUTOCOMMIT
        return dbapi_connection.isolation_level

    def detect_autocommit_setting(self, dbapi_conn: Any) -> bool:
        """Tell whether each statement is a transaction of its own."""
        return bool(dbapi_conn.autocommit)

    def do_execute(self, cursor: Any, statement: str, parameters: Any, context: Any = None) -> None:
        """Run a statement, at the consistency that its execution options ask for."""
        options = {} if context is None else context.execution_options
        cursor.execute(statement, parameters, consistency=options.get(CONSISTENCY_OPTION))

    def is_disconnect(self, e: Exception, connection: Any, cursor: Any) -> bool:
        """Tell whether the connection is of no use any more: only if it was closed.

        It finds another server by itself, and a lost transaction is over with its rollback.
        """
        del cursor
        return isinstance(e, dqlite_py.client.Error) and bool(connection and connection.closed)


class SqliteNamedDialect(DqliteDialect):
    """``sqlite+dqlite://``: the same for programs that look whether a URL is SQLite's.

    Such programs give each connection functions in Python, which few of their queries call.
    """

    supports_statement_cache = True

    def create_connect_args(self, url: URL) -> Any:
        """Return the arguments of ``connect``, for connections that take functions."""
        arguments, _ = super().create_connect_args(url)
        return arguments, {"factory": PromisedFunctions}

    def do_execute(self, cursor: Any, statement: str, parameters: Any, context: Any = None) -> None:
        """Run a statement; one that lets LIKE heed case only asks for that, and changes nothing.

        SQLite then refuses LIKE in indexes and generated columns, here for everybody's connections.
        """
        if LIKE_HEEDS_CASE in statement and verb(statement) == "PRAGMA":
            statement = f"PRAGMA {LIKE_HEEDS_CASE}"
        super().do_execute(cursor, statement, parameters, context)


class PromisedFunctions(Connection):
    """A connection that takes functions in Python; SQLite refuses what calls one on a server."""

    def create_function(
        self, name: str, narg: int, func: Callable[..., Any] | None, *, deterministic: bool = False
    ) -> None:
        """Take a function; a statement that calls it fails with "no such function"."""

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Any) -> None:
        """Take an aggregate function likewise."""

    def create_collation(self, name: str, callback: Callable[[str, str], int] | None) -> None:
        """Take an order of texts; who sorts by it is told that there is none."""
