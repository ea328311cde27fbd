"""Parsing of k3s's ``--datastore-endpoint`` URLs, by the rules of kine and its Go drivers.

Python's database drivers have different syntaxes and defaults, so an endpoint is translated into
their connection parameters. The password never appears in error messages, or in the ``name`` field
of a parsed endpoint.

Source: k3s-io/kine 0.17, jackc/pgx 5.13 and go-sql-driver/mysql 1.10.
"""

from __future__ import annotations

import os
import re
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from dqlite_py.admin.transfer.keyspace import TransferRefused

DEFAULT_DATABASE: Final = "kubernetes"  # kine's default
K3S_SERVER_DIR: Final = "/var/lib/rancher/k3s/server"  # the working directory of k3s
SQLITE_SCHEMES: Final = ("sqlite://", "litestream://")
POSTGRESQL_SCHEMES: Final = ("postgres://", "postgresql://")
MYSQL_SCHEME: Final = "mysql://"
ETCD_SCHEMES: Final = ("http://", "https://", "unix://", "unixs://")

_HOST_AND_PORT: Final = re.compile(r"(?:\[(?P<ipv6>.*)\]|(?P<host>[^:]*))(?::(?P<port>[0-9]*))?")


class DatastoreTlsFiles(NamedTuple):
    """k3s's ``--datastore-cafile``, ``-certfile`` and ``-keyfile``; empty if not given."""

    cafile: str = ""
    certfile: str = ""
    keyfile: str = ""


def _host_and_port(address: str, example: str) -> tuple[str, str]:
    match = _HOST_AND_PORT.fullmatch(address)
    if match is None or int(match["port"] or 0) > 0xFFFF:
        # The address is not repeated: it may be part of a password that lacks its escapes.
        raise TransferRefused(reason=f"invalid host or port in the endpoint; expected {example}")
    return match["ipv6"] or match["host"] or "", match["port"] or ""


# --- SQLite ---------------------------------------------------------------------------------------
def sqlite_path(endpoint: str) -> str:
    """Return the file path in k3s's ``sqlite://`` or ``litestream://`` datastore endpoint.

    A relative path is looked up in the current directory first, and otherwise in k3s's server
    directory.
    """
    path = endpoint.partition("://")[2].partition("?")[0] or "db/state.db"
    if path.startswith("file:"):
        path = unquote(re.sub(r"^file:(//(localhost)?(?=/))?", "", path))
    return path if os.path.exists(path) else os.path.join(K3S_SERVER_DIR, path)


# --- PostgreSQL -----------------------------------------------------------------------------------
_POSTGRESQL_EXAMPLE: Final = "postgres://USER:PASSWORD@HOST:PORT/DATABASE, with special characters percent-encoded"
_POSTGRESQL_URL: Final = re.compile(
    r"(?:(?P<credentials>[^/?]*)@)?(?P<hosts>[^/?]*)(?:/(?P<path>[^?]*))?(?:\?(?P<query>.*))?", re.DOTALL
)
# These tune pgx's statement cache. The import prepares no statement.
_PGX_TUNING: Final = frozenset({"default_query_exec_mode", "statement_cache_capacity", "description_cache_capacity"})
_PGX_ALIASES: Final = {"database": "dbname"}


class PostgreSqlEndpoint(NamedTuple):
    """The connection parameters of a PostgreSQL database, and its name for messages."""

    name: str
    parameters: dict[str, str]  # libpq's connection parameters, mixed with server settings


def parse_postgresql(endpoint: str, tls: DatastoreTlsFiles) -> PostgreSqlEndpoint:
    """Parse a ``postgres://`` endpoint. Raises TransferRefused."""
    scheme, _, address = endpoint.partition("://")
    match = _POSTGRESQL_URL.fullmatch(address or "postgres:postgres@localhost")
    assert match is not None  # every part is optional
    user, _, password = (match["credentials"] or "").partition(":")
    hosts = [_host_and_port(one, _POSTGRESQL_EXAMPLE) for one in match["hosts"].split(",")]
    parameters = {
        "user": unquote(user),
        "password": unquote(password),
        "host": ",".join(unquote(host) for host, _ in hosts),
        "port": ",".join(port for _, port in hosts),
        # kine creates the database without quotes.
        "dbname": unquote(match["path"] or DEFAULT_DATABASE).lower(),
        "sslrootcert": tls.cafile,
        "sslcert": tls.certfile,
        "sslkey": tls.keyfile,
        "sslmode": "verify-full" if any(tls) else "",
    }
    parameters = {key: value for key, value in parameters.items() if value}
    # Of a repeated parameter, kine uses the first.
    query = dict(reversed(parse_qsl(match["query"] or "", keep_blank_values=True)))
    if "@" in "".join([match["path"] or "", *query]):  # the password has a / or ?, so its start would be the port
        raise TransferRefused(reason=f"invalid endpoint; expected {_POSTGRESQL_EXAMPLE}")
    if query.pop("ssl", "") == "true":
        parameters.setdefault("sslmode", "require")
    for key in query.keys() - _PGX_TUNING:
        parameters[_PGX_ALIASES.get(key, key)] = query[key]
    return PostgreSqlEndpoint(f"{scheme}://{match['hosts']}/{parameters['dbname']}", parameters)


# --- MySQL ----------------------------------------------------------------------------------------
_MYSQL_EXAMPLE: Final = "mysql://USER:PASSWORD@tcp(HOST:PORT)/DATABASE"
_MYSQL_SERVER: Final = r"(?:(?P<credentials>.*)@)?(?P<network>tcp[46]?|unix|)(?:\((?P<address>[^@]*)\))?"
# Go's driver splits at the last slash, and then at the last @ before it.
_MYSQL_DSN: Final = re.compile(_MYSQL_SERVER + r"/(?P<database>[^/?]*)(?:\?(?P<query>[^/]*))?", re.DOTALL)
_MYSQL_WITHOUT_SLASH: Final = re.compile(_MYSQL_SERVER + r"(?:/(?P<database>[^/?]*))?(?:\?(?P<query>.*))?", re.DOTALL)
_MYSQL_TLS_MODES: Final = {
    **{mode: mode for mode in ("", "true", "false", "skip-verify", "preferred")},
    "1": "true",
    "0": "false",
}


class MySqlEndpoint(NamedTuple):
    """The connection parameters of a MySQL or MariaDB database, and its name for messages."""

    name: str
    parameters: dict[str, Any]  # keyword arguments of pymysql.connect
    tls_mode: str  # "true", "false", "skip-verify" or "preferred"


def parse_mysql(endpoint: str, tls: DatastoreTlsFiles) -> MySqlEndpoint:
    """Parse k3s's ``mysql://`` datastore endpoint. Raises TransferRefused if it is invalid.

    Of the URL's query parameters, only ``tls`` is used. The others tune Go's driver or the session,
    and do not affect the data that is read.
    """
    default = "root@tcp(127.0.0.1)/" if any(tls) else "root@unix(/var/run/mysqld/mysqld.sock)/"
    dsn = endpoint.removeprefix(MYSQL_SCHEME) or default
    match = _MYSQL_DSN.fullmatch(dsn) or _MYSQL_WITHOUT_SLASH.fullmatch(dsn)
    if match is None:
        raise TransferRefused(reason=f"invalid endpoint; expected {_MYSQL_EXAMPLE}")
    user, _, password = (match["credentials"] or "").partition(":")
    network, address = match["network"] or "tcp", match["address"] or ""
    database = unquote(match["database"] or DEFAULT_DATABASE)
    # As bytes, because PyMySQL would encode a string in Latin-1.
    parameters = {"user": user or "root", "password": os.fsencode(password), "database": database}
    query = dict(parse_qsl(match["query"] or ""))
    tls_mode = _MYSQL_TLS_MODES.get(query.get("tls", "").lower())
    if tls_mode is None:
        raise TransferRefused(
            reason=f"invalid tls={query['tls']} in the endpoint; expected true, false, skip-verify or preferred"
        )
    if any(tls) and tls_mode != "skip-verify":
        tls_mode = "true"
    return MySqlEndpoint(
        f"{MYSQL_SCHEME}{network}({address})/{database}",
        {**parameters, **_mysql_address(network, address)},
        tls_mode or "preferred",
    )


def _mysql_address(network: str, address: str) -> dict[str, Any]:
    if network == "unix":
        return {"unix_socket": address or "/tmp/mysql.sock"}  # noqa: S108 - the Go driver's default
    is_bare_ipv6 = address.count(":") > 1 and not address.startswith("[")
    host, port = (address, "") if is_bare_ipv6 else _host_and_port(address, _MYSQL_EXAMPLE)
    return {"host": host or "127.0.0.1", "port": int(port or 3306)}
