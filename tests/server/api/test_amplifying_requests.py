"""Small requests with huge responses are streamed or refused by every interface, in bounded memory."""

from __future__ import annotations

import json
import urllib.error
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from typing import Any

import pytest

import dqlite_py
from dqlite_py.pb import sql_pb2 as pb
from harness.memory import peak_bytes, reset_peak
from harness.processes import Cluster, ServerProcess
from harness.products import Dqlite, Options
from tests.kit.clients.sql_client import SqlClient
from tests.server.api.hrana.hrana_client import CLOSE, execute, stmt, transaction_steps
from tests.server.api.sql_http.http_client import OPENER, TIMEOUT_S, send_request

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

MAX_GROWTH_BYTES = 128 << 20
SAMPLE_BYTES = 20 << 20  # a client disconnects after this much of a response
NAME = "\1" * 300_000 + "\U0001f600"  # JSON and Python's strings need several bytes for each character
NO_ROWS, WIDE = "SELECT * FROM named WHERE 0", f"SELECT {', '.join('*' * 25)} FROM named"
FAILING = "INSERT INTO named VALUES (NULL)"  # the error quotes the column's name
_numbers = count()


def numbers(total: int) -> str:
    return f"(WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT {total}) SELECT i FROM n)"


def short_values(value: str) -> str:
    return f"SELECT {', '.join([value] * 2000)} FROM {numbers(20_000)}"


class Tenant:
    """The clients of a new database. Its table ``named`` has a long column name, and ``typed`` a long type."""

    def __init__(self, server: ServerProcess) -> None:
        self.server, self.name = server, f"app{next(_numbers)}"
        url = f"dqlite://{server.address.client}/{self.name}?create=true&timeout_s=60"
        self.connection = dqlite_py.connect(url, autocommit=True)
        self.connection.execute(f'CREATE TABLE named ("{NAME}" NOT NULL)')
        self.connection.execute(f"CREATE TABLE typed (a {'t' * 300_000})")

    def close(self) -> None:
        """Drop the database, whose schema takes much of the memory for SQL."""
        self.connection.close()
        with closing(SqlClient(self.server.address.client)) as client:
            client.call("DropDatabase", pb.DropDatabaseRequest(name=self.name))

    def http(self, path: str, body: Any = None) -> bytes:
        """Return the start of the response to a request."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        try:
            response = OPENER.open(f"http://{self.server.address.client}{path}", data, TIMEOUT_S)
        except urllib.error.HTTPError as refused:
            response = refused
        with response:
            return bytes(response.read(SAMPLE_BYTES))

    def rqlite(self, path: str, body: Any = None) -> bytes:
        return self.http(f"/db/{path}&database={self.name}", body)

    def hrana(self, *requests: dict[str, Any]) -> bytes:
        return self.http(f"/hrana/{self.name}/v3/pipeline", {"requests": [*requests, CLOSE]})

    def driver(self, script: str) -> bytes:
        """Run a script, and return the name of its error."""
        with pytest.raises(dqlite_py.DataError) as refused:
            self.connection.executescript(script)
        return str(refused.value.sqlite_errorname).encode()

    def log_many_changes(self) -> str:
        """Commit a transaction whose changes repeat the long name, and return the position before it."""
        self.connection.execute("PRAGMA change_log=ON")
        with self.connection.changes() as feed:
            position = feed.position
        self.connection.execute(f"INSERT INTO named SELECT * FROM {numbers(3000)}")
        return str(position)


def first_changes(tenant: Tenant) -> bytes:
    with tenant.connection.changes(since=tenant.log_many_changes()) as feed:
        return json.dumps([change["new"][NAME] for change in next(feed).changes]).encode()


def batch(*steps: dict[str, Any]) -> dict[str, Any]:
    return {"type": "batch", "batch": {"steps": steps}}


def stored(sql: str) -> dict[str, Any]:
    return {"type": "store_sql", "sql_id": 1, "sql": sql}


STREAMED, TOO_LARGE, TOO_BIG = rb"\u0001" * 10, b"too large", b"SQLITE_TOOBIG"
WRITE = "INSERT INTO typed VALUES (1)"
ALIASED = f'SELECT i AS "{NAME}" FROM {numbers(1500)}'
COPIED = "SELECT length(:a);" * 1000
VALUE = {"a": "x" * 500_000}
# Each request, and a text that its response must contain.
REQUESTS: dict[str, tuple[Callable[[Tenant], bytes], bytes]] = {
    "script of empty queries": (lambda t: t.driver(f"{WRITE};" + f"{NO_ROWS};" * 2000), TOO_BIG),
    "declared types": (lambda t: t.driver(f"{WRITE} RETURNING 1;" + "SELECT * FROM typed;" * 2000), TOO_BIG),
    "empty texts": (lambda t: t.driver(f"{WRITE}; " + short_values("''")), TOO_BIG),
    "short texts": (lambda t: t.driver("BEGIN IMMEDIATE; " + short_values("'ab'")), TOO_BIG),
    "feed": (first_changes, b"[1, 2, 3"),
    "associative": (lambda t: t.rqlite("query?associative", [ALIASED]), STREAMED),
    "pretty": (lambda t: t.rqlite("query?associative&pretty&blob_array", [ALIASED]), STREAMED),
    "associative write": (lambda t: t.rqlite("execute?associative&transaction", [WRITE, ALIASED]), STREAMED),
    "wide result": (lambda t: t.rqlite("query?", [WIDE]), b"columns exceed"),
    "queries of one snapshot": (lambda t: t.rqlite("query?transaction", [NO_ROWS] * 2000), STREAMED),
    "errors of one snapshot": (
        lambda t: t.rqlite("query?transaction", ["SELECT json_extract('1', hex(zeroblob(30000)))"] * 3000),
        TOO_LARGE,
    ),
    "errors of writes": (lambda t: t.rqlite("execute?", [FAILING] * 10_000), STREAMED),
    "errors of a transaction": (lambda t: t.rqlite("execute?", ["BEGIN", *[FAILING] * 10_000]), b"32 MiB"),
    "discarded results": (
        lambda t: t.rqlite("execute?", ["BEGIN", *["SELECT zeroblob(200000); SELECT 1"] * 3000, "COMMIT"]),
        b"32 MiB",
    ),
    "named values in a query": (lambda t: t.rqlite("query?", [[COPIED, VALUE]]), b"named parameters"),
    "named values in a write": (lambda t: t.rqlite("execute?", [[f"SELECT x; {COPIED}", VALUE]]), b"no such column"),
    "mixed values": (lambda t: t.rqlite("execute?", [[f"SELECT ?; {COPIED}", 1, VALUE]]), b"named parameters"),
    "feed over HTTP": (lambda t: t.rqlite(f"changes?since={t.log_many_changes()}"), STREAMED),
    "stored SQL": (lambda t: t.hrana(stored(NO_ROWS), *[execute(1)] * 2000), STREAMED),
    "describe": (lambda t: t.hrana(*[{"type": "describe", "sql": NO_ROWS}] * 2000), STREAMED),
    "atomic batch": (
        lambda t: t.hrana(batch(*transaction_steps(*[stmt(f"{WRITE} RETURNING zeroblob(200000)")] * 3000))),
        b"A" * 100,
    ),
    "short texts over Hrana": (
        lambda t: t.hrana(execute("BEGIN IMMEDIATE"), execute(short_values("'ab'") + " LIMIT 2700")),
        b'"ab"',
    ),
    "cursor": (
        lambda t: t.http(f"/hrana/{t.name}/v3/cursor", {"batch": {"steps": [{"stmt": stmt(NO_ROWS)}] * 2000}}),
        STREAMED,
    ),
}


@pytest.fixture(scope="module")
def server() -> Iterator[ServerProcess]:
    """A server with the SQL memory limit of a machine with 512 MB."""
    with Cluster(Dqlite(), 1, options=Options(extra=(f"--sql-memory-limit={64 << 20}",))) as cluster:
        yield cluster.start().members[0]


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_small_request_with_a_huge_response_takes_bounded_memory(server: ServerProcess, kind: str) -> None:
    tenant, (send, expected) = Tenant(server), REQUESTS[kind]
    reset_peak(server.pid)
    idle_bytes = peak_bytes(server.pid)
    with closing(tenant):
        is_expected = expected in (response := send(tenant))
    assert is_expected, response[:300]
    assert peak_bytes(server.pid) - idle_bytes < MAX_GROWTH_BYTES


def test_a_refused_result_leaves_no_changes(server: ServerProcess) -> None:
    tenant = Tenant(server)
    with closing(tenant):
        connection = tenant.connection
        tenant.driver(f"{WRITE};" + f"{NO_ROWS};" * 2000)
        body = ["BEGIN", WRITE, *[NO_ROWS] * 200, "COMMIT"]
        results = send_request(tenant.server.address.client, f"/db/execute?database={tenant.name}", body).results
        assert ["error" in result for result in results] == [True] * len(body)
        connection.execute("BEGIN IMMEDIATE")
        with pytest.raises(dqlite_py.DataError):
            connection.execute(f"INSERT INTO named VALUES (1) RETURNING {', '.join('*' * 10)}")
        connection.execute("COMMIT")
        assert connection.execute("SELECT 1 FROM typed UNION ALL SELECT 1 FROM named").fetchall() == []
