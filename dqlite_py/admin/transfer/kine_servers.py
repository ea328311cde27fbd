"""Reading of kine's table from PostgreSQL or MySQL, given k3s's datastore endpoint.

The table is read in one snapshot transaction, which blocks no writer. The drivers are optional
extras of this package, and are imported on use.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from importlib import import_module
from typing import Any, Final

from dqlite_py.admin.transfer import kine_endpoints
from dqlite_py.admin.transfer.keyspace import TransferRefused
from dqlite_py.admin.transfer.kine import REVISIONS_QUERY, KineRow, require_known_columns
from dqlite_py.admin.transfer.kine_endpoints import DatastoreTlsFiles, MySqlEndpoint, PostgreSqlEndpoint
from dqlite_py.lib.system.tls.trust import verifying_context

SCHEMES: Final = (*kine_endpoints.POSTGRESQL_SCHEMES, kine_endpoints.MYSQL_SCHEME)
CONNECT_TIMEOUT_S: Final = 10
_ROWS: Final = 1000  # fetched at a time

# A row that was edited by hand may have NULL where kine writes 0.
_READ: Final = """SELECT id, {name}, COALESCE(created, 0), COALESCE(deleted, 0),
    COALESCE(create_revision, 0), COALESCE(prev_revision, 0), COALESCE(lease, 0), value
    FROM kine ORDER BY id"""
_COLUMNS: Final = """SELECT column_name FROM information_schema.columns
    WHERE table_name='kine' AND table_schema={schema}"""


class _ServerTable:
    """kine's table on a database server, read within the connection's open transaction."""

    def __init__(self, name: str, connection: Any, row_name: str, schema: str, unbuffered: Callable[[], Any]) -> None:
        """Check the columns of kine's table, and read its row count and revision numbers.

        Three arguments adapt the queries to PostgreSQL or MySQL. ``row_name`` is an SQL expression
        that selects a key's name as bytes. ``schema`` is an SQL expression for the current schema.
        ``unbuffered`` is a function that returns a cursor which streams rows. Raises
        TransferRefused if the table is missing.
        """
        self.name = name
        self._unbuffered = unbuffered
        self._read = _READ.format(name=row_name)
        with connection.cursor() as cursor:
            cursor.execute(_COLUMNS.format(schema=schema))
            columns = [row[0].lower() for row in cursor.fetchall()]
            if not columns:
                raise TransferRefused(reason=f"{name} is not a k3s datastore: it has no table kine")
            require_known_columns(name, columns)
            cursor.execute(REVISIONS_QUERY)
            self.row_count, revision, compact_revision = cursor.fetchone()
        self.revision: int = revision or 0
        self.compact_revision: int = compact_revision or 0

    def read(self) -> Iterator[KineRow]:
        """Yield the rows in order of id; they are fetched as they are needed."""
        with self._unbuffered() as cursor:
            cursor.execute(self._read)
            while rows := cursor.fetchmany(_ROWS):
                for row in rows:
                    # MariaDB returns a decimal for COALESCE of an unsigned column and 0.
                    yield KineRow._make((*row[:2], *map(int, row[2:-1]), row[-1]))


@contextmanager
def open_table(endpoint: str, tls: DatastoreTlsFiles) -> Iterator[_ServerTable]:
    """Connect to a PostgreSQL or MySQL ``endpoint``, and yield a reader for kine's table.

    Raises TransferRefused.
    """
    server: MySqlEndpoint | PostgreSqlEndpoint
    if endpoint.startswith(kine_endpoints.MYSQL_SCHEME):
        server, driver = kine_endpoints.parse_mysql(endpoint, tls), _driver("pymysql", "mysql")
    else:
        server, driver = (kine_endpoints.parse_postgresql(endpoint, tls), _driver("psycopg", "postgresql"))
    try:
        if isinstance(server, MySqlEndpoint):
            with closing(_connect_mysql(driver, server, tls)) as connection:
                unbuffered = partial(connection.cursor, driver.cursors.SSCursor)
                yield _ServerTable(server.name, connection, "CAST(name AS BINARY)", "DATABASE()", unbuffered)
        else:
            with closing(_connect_postgresql(driver, server)) as connection:
                unbuffered = partial(connection.cursor, name="rows")  # a named one is server-side
                row_name, schema = "convert_to(name, 'UTF8')", "ANY(current_schemas(false))"
                yield _ServerTable(server.name, connection, row_name, schema, unbuffered)
    except driver.Error as error:
        cause = " ".join(str(error.args[-1] if error.args else error).split())
        raise TransferRefused(reason=f"cannot read {server.name}: {cause}") from error


def _driver(module: str, extra: str) -> Any:
    try:
        return import_module(module)
    except ImportError:
        raise TransferRefused(
            reason=f"the driver {module} is not installed: run `pip install '.[{extra}]'` in a clone of dqlite_py"
        ) from None


def _connect_postgresql(driver: Any, server: PostgreSqlEndpoint) -> Any:
    keywords = {option.keyword.decode() for option in driver.pq.Conninfo.get_defaults()}
    parameters = {"connect_timeout": str(CONNECT_TIMEOUT_S), **server.parameters}
    if service_file := parameters.pop("servicefile", ""):
        os.environ["PGSERVICEFILE"] = service_file  # libpq has no parameter for it
    # pgx sends every parameter that it does not know to the server, as a setting.
    for key in sorted(parameters.keys() - keywords):
        setting = re.sub(r"[\s\\]", r"\\\g<0>", f"{key}={parameters.pop(key)}")
        parameters["options"] = f"{parameters.get('options', '')} -c {setting}"
    if parameters.get("sslmode", "").startswith("verify-") and not _has_root_certificate():
        # pgx then trusts the system's authorities, where libpq would fail.
        parameters.setdefault("sslrootcert", ssl.get_default_verify_paths().cafile or "system")
    # No prepared statements: a connection pooler such as PgBouncer may not support them.
    connection = driver.connect(**parameters, prepare_threshold=None)
    connection.isolation_level = driver.IsolationLevel.REPEATABLE_READ
    connection.read_only = True
    return connection


def _has_root_certificate() -> bool:
    default = os.path.expanduser("~/.postgresql/root.crt")
    return "PGSSLROOTCERT" in os.environ or os.path.exists(default)


def _connect_mysql(driver: Any, server: MySqlEndpoint, tls: DatastoreTlsFiles) -> Any:
    requires_tls = server.tls_mode in ("true", "skip-verify")
    connection = driver.connect(
        **server.parameters,
        connect_timeout=CONNECT_TIMEOUT_S,
        ssl=_tls_context(tls, verify=server.tls_mode == "true") if requires_tls else None,
        ssl_disabled=server.tls_mode == "false",
    )
    with connection.cursor() as cursor:
        cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        cursor.execute("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY")
    return connection


def _tls_context(tls: DatastoreTlsFiles, *, verify: bool) -> ssl.SSLContext:
    try:
        context = verifying_context(ca_file=tls.cafile or None, may_log_keys=True)
        if tls.certfile:
            context.load_cert_chain(tls.certfile, tls.keyfile)
    except OSError as error:
        files = ", ".join(filter(None, tls))
        raise TransferRefused(reason=f"cannot load {files}: {error.strerror}") from error
    if not verify:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
