"""The forms of k3s's --datastore-endpoint mean here what they mean to kine."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from dqlite_py.admin.transfer import kine_endpoints
from dqlite_py.admin.transfer.kine_endpoints import K3S_SERVER_DIR, DatastoreTlsFiles
from dqlite_py.cli.main import main
from tests.admin.transfer.kine_writer import KineWriter
from tests.admin.transfer.reading import refusal

NO_TLS, CA = DatastoreTlsFiles(), DatastoreTlsFiles("ca.crt")

POSTGRESQL = {
    "postgres://": {"user": "postgres", "password": "postgres", "host": "localhost"},
    "postgresql://db/K3s": {"host": "db", "dbname": "k3s"},
    "postgres://a@b:p@s%2Fs+@db:1/": {"user": "a@b", "password": "p@s/s+", "host": "db", "port": "1"},
    "postgres://[::1]:1,db,b:2": {"host": "::1,db,b", "port": "1,,2"},
    "postgres://%2Frun%2Fpg": {"host": "/run/pg"},
    "postgres:///?host=/run/pg&database=K3s": {"host": "/run/pg", "dbname": "K3s"},
    "postgres://db?search_path=a+b&search_path=c": {"host": "db", "search_path": "a b"},
    "postgres://db?statement_cache_capacity=0&ssl=true": {"host": "db", "sslmode": "require"},
}


@pytest.mark.parametrize(("endpoint", "expected"), POSTGRESQL.items())
def test_postgresql_endpoints(endpoint: str, expected: dict[str, str]) -> None:
    parsed = kine_endpoints.parse_postgresql(endpoint, NO_TLS)
    assert parsed.parameters == {"dbname": "kubernetes", **expected}


MYSQL = {
    "mysql://": {"unix_socket": "/var/run/mysqld/mysqld.sock"},
    "mysql://unix/": {"unix_socket": "/tmp/mysql.sock"},
    "mysql:///k%2F3": {"host": "127.0.0.1", "port": 3306, "database": "k/3"},
    "mysql://u@tcp/": {"user": "u", "host": "127.0.0.1", "port": 3306},
    "mysql://tcp6([::1])/": {"host": "::1", "port": 3306},
    "mysql://tcp(::1)/": {"host": "::1", "port": 3306},
    "mysql://tcp(:7)/?connectionAttributes=a:b@": {"host": "127.0.0.1", "port": 7},
    "mysql://root@unix(/run/s)": {"unix_socket": "/run/s"},
    "mysql://a@b:p:@/?%41\u20ac@tcp(db:7)/": {
        "user": "a@b",
        "password": "p:@/?%41\u20ac".encode(),
        "host": "db",
        "port": 7,
    },
}


@pytest.mark.parametrize(("endpoint", "expected"), MYSQL.items())
def test_mysql_endpoints(endpoint: str, expected: dict[str, object]) -> None:
    defaults = {"user": "root", "password": b"", "database": "kubernetes"}
    assert kine_endpoints.parse_mysql(endpoint, NO_TLS).parameters == {**defaults, **expected}


def test_tls_files_turn_on_verification_unless_the_endpoint_says_otherwise() -> None:
    assert kine_endpoints.parse_postgresql("postgres://db", CA).parameters["sslmode"] == "verify-full"
    parsed = kine_endpoints.parse_postgresql("postgres://db?sslmode=require", CA)
    assert (parsed.parameters["sslmode"], parsed.parameters["sslrootcert"]) == ("require", "ca.crt")
    assert kine_endpoints.parse_mysql("mysql://", CA).tls_mode == "true"
    assert kine_endpoints.parse_mysql("mysql:///?tls=skip-verify", CA).tls_mode == "skip-verify"


@pytest.mark.parametrize(
    "form", ["sqlite://{}", "sqlite://{}?_journal=WAL", "litestream://{}", "sqlite://file://{}?a=b"]
)
def test_a_sqlite_endpoint_names_a_file(form: str, tmp_path: Path, capsys) -> None:
    with closing(KineWriter(tmp_path / "state.db", seed=0)):
        endpoint = form.format(tmp_path / "state.db")
        assert main(["import", "kine", endpoint, str(tmp_path / "out.zip")]) == 0
    assert "1 key at revision 2" in capsys.readouterr().out


def test_a_relative_sqlite_path_is_below_the_directory_of_k3s() -> None:
    assert kine_endpoints.sqlite_path("sqlite://") == f"{K3S_SERVER_DIR}/db/state.db"
    assert kine_endpoints.sqlite_path("sqlite://file:a%20b.db") == f"{K3S_SERVER_DIR}/a b.db"


@pytest.mark.parametrize(
    ("endpoint", "message"),
    [
        ("nats://user:secret@127.0.0.1", "kine.sock"),
        ("postgres://user:secret/x@127.0.0.1/", "percent-encoded"),
        ("postgres://user@/k3s?host={}&password=a@secret", "cannot read postgres://"),
        ("mysql://user:secret@127.0.0.1:3306/k3s", "tcp(HOST:PORT)"),
        ("mysql://user:secret@tcp(127.0.0.1:port)/", "invalid host or port"),
        ("mysql://user:secret@unix({}/none)/?tls=custom", "tls=custom"),
    ],
)
def test_a_refusal_gives_the_cause_and_no_password(endpoint, message, tmp_path, capsys) -> None:
    line = refusal(["import", "kine", endpoint.format(tmp_path), f"{tmp_path}/out.zip"], capsys)
    assert message in line
    assert "secret" not in line
