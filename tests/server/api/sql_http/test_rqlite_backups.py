"""/db/backup, /db/load and /boot in all of their forms."""

from __future__ import annotations

import gzip
import http.client
import random
import shutil
import socket
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any, Final

import pytest

from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.server.api.sql_http.error_messages import OUTCOME_UNKNOWN_PREFIX
from dqlite_py.sql.service import unary_query
from harness.memory import peak_bytes, reset_peak
from harness.processes import Cluster, eventually, run
from tests.client.programs.contents import assert_same, contents
from tests.kit.clients.web_client import call_handler, request
from tests.kit.requirements import MOUNTS, requires
from tests.server.api.hrana.simulated import run_hrana_scenario
from tests.server.api.sql_http.handlers import sql_handler
from tests.server.api.sql_http.http_client import HttpResponse, download, query_rows, send_request
from tests.server.api.sql_http.leader_changes import changing_leaders

pytestmark = pytest.mark.process

WORDS: Final = ("apple", "banana", "cherry")
SOURCE: Final = """
    CREATE TABLE fruit(name TEXT, picture BLOB);
    INSERT INTO fruit VALUES ('apple', x'00ff'), ('banana', NULL), ('cherry; ''ripe''', 1.5);
    DELETE FROM fruit WHERE name = 'apple';
    CREATE VIRTUAL TABLE search USING fts5(name, content=fruit);
    INSERT INTO search(search) VALUES ('rebuild');
    CREATE TABLE sale(id INTEGER PRIMARY KEY AUTOINCREMENT, note);
    CREATE INDEX by_note ON sale(note);
    CREATE TRIGGER sold AFTER DELETE ON fruit BEGIN INSERT INTO sale(note) VALUES ('a;'); END;
    INSERT INTO sale VALUES (7, 'Stühle');
    PRAGMA user_version = 5;
"""
CONTENTLESS: Final = """
    CREATE VIRTUAL TABLE words USING fts5(word, content='');
    INSERT INTO words(rowid, word) VALUES (5, 'banana');
"""


def file_of(script: str, path: Path) -> bytes:
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)
    return path.read_bytes()


def contents_of(backup: bytes, tmp_path: Path) -> Any:
    """Return the contents of a backup in any format, as SQLite reads them."""
    backup = gzip.decompress(backup) if backup.startswith(b"\x1f\x8b") else backup
    path = tmp_path / f"copy{len(list(tmp_path.iterdir()))}.db"
    if backup.startswith(b"SQLite"):
        path.write_bytes(backup)
    else:
        file_of(backup.decode(), path)
    with closing(sqlite3.connect(path)) as connection:
        return contents(connection, WORDS)


def loaded(response: HttpResponse) -> bool:
    return not any("error" in one for one in response.results)


def post_chunked(endpoint: str, path: str, chunks: Iterable[bytes]) -> HttpResponse:
    with closing(http.client.HTTPConnection(endpoint, timeout=600)) as connection:
        connection.request("POST", path, iter(chunks), {"Content-Type": "text/plain"})
        response = connection.getresponse()
        return HttpResponse(response.status, {}, response.read().decode())


def leftovers(cluster: Cluster) -> list[Path]:
    return list(cluster.directory.glob("**/export/*"))


@pytest.mark.parametrize(
    ("options", "script"),
    [
        *((one, SOURCE) for one in ("fmt=binary", "fmt=delete&compress", "vacuum&noleader")),
        ("fmt=sql", SOURCE),
        ("fmt=sql&compress", SOURCE + CONTENTLESS),
    ],
    ids=lambda value: value if len(value) < 30 else "",
)
def test_every_backup_can_be_loaded(
    cluster: Cluster, follower: str, database: str, tmp_path: Path, options: str, script: str
) -> None:
    original = file_of(script, tmp_path / "original.db")
    expected = contents_of(original, tmp_path)
    assert send_request(follower, f"/boot?database={database}", original).results == []
    backup = download(follower, f"/db/backup?database={database}&{options}")
    assert backup.startswith(b"\x1f\x8b") == ("compress" in options)
    assert_same(contents_of(backup, tmp_path), expected)
    if "delete" in options:
        assert gzip.decompress(backup)[18:20] == b"\1\1"
    chunks = (backup[at : at + 1000] for at in range(0, len(backup), 1000))
    assert loaded(post_chunked(follower, f"/db/load?database={database}b&create", chunks))
    copy = download(follower, f"/db/backup?database={database}b")
    assert_same(contents_of(copy, tmp_path), expected)
    eventually(lambda: not leftovers(cluster), "the temporary files are removed")


def test_vacuum_leaves_out_free_pages(follower: str, database: str) -> None:
    script = "CREATE TABLE t(a ); CREATE TABLE big AS SELECT zeroblob(500000)"
    assert loaded(send_request(follower, f"/db/execute?database={database}", [script, "DROP TABLE big"]))
    whole, small = (download(follower, f"/db/backup?database={database}{x}") for x in ("", "&vacuum"))
    assert len(small) < 50_000 < len(whole)


def test_a_dump_may_have_only_some_tables(follower: str, database: str, tmp_path: Path) -> None:
    assert loaded(send_request(follower, f"/db/load?database={database}", SOURCE.encode()))
    url = f"/db/backup?database={database}&fmt=sql&tables="
    schema = contents_of(download(follower, f"{url}sale,+FRUIT"), tmp_path)["schema"]
    assert [row[1] for row in schema] == ["by_note", "fruit", "sale", "sold"]
    assert send_request(follower, f"{url}sale,nothing").status == 404


def test_a_dump_fails_if_a_table_cannot_be_read(follower: str, database: str) -> None:
    script = [
        "CREATE VIRTUAL TABLE search USING fts4(a, compress=trim, uncompress=json)",
        "INSERT INTO search VALUES ('not JSON')",
    ]
    assert loaded(send_request(follower, f"/db/execute?database={database}", script))
    response = send_request(follower, f"/db/backup?database={database}&fmt=sql")
    assert (response.status, "SQL logic error" in response.error) == (400, True)


def test_a_dump_of_sqlite3_with_a_full_text_index_is_added(follower: str, database: str) -> None:
    url = f"/db/load?database={database}"
    assert loaded(send_request(follower, url, f"{CONTENTLESS} CREATE TABLE t(a)".encode()))
    dump = download(follower, f"/db/backup?database={database}&fmt=sql&tables=words")
    assert b"writable_schema" in dump
    assert loaded(send_request(follower, url, b"DROP TABLE words; INSERT INTO t VALUES (1)"))
    for broken in (dump.removesuffix(b"COMMIT;\n"), dump + b"ATTACH ':memory:' AS other;"):
        assert not loaded(send_request(follower, url, broken))
    assert query_rows(follower, database, "SELECT name FROM sqlite_schema") == [["t"]]
    assert loaded(send_request(follower, url, dump))
    assert query_rows(follower, database, "SELECT words.rowid, a FROM words('banana'), t") == [[5, 1]]


def test_a_load_that_cannot_read_the_database_reports_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_arguments: object, **_options: object) -> None:
        raise StatementError(code=sqlite3.SQLITE_NOMEM, message="out of memory", statement=0, offset=-1)

    async def scene(cluster: Any) -> None:
        handler, url = sql_handler(cluster.leader, tmp_path), "/db/load?database=app"
        dump = b"PRAGMA writable_schema=ON; CREATE TABLE u(a);"  # this runs on a copy
        await call_handler(handler, request(url, b"CREATE TABLE t(a)"))
        with monkeypatch.context() as patch:
            patch.setattr(unary_query, "run_short_query", fail)
            refused = (await call_handler(handler, request(url, dump))).json()
        assert [one["error"] for one in refused.get("results", ())] == ["out of memory"], refused
        assert (await call_handler(handler, request(url, dump))).json() == {"results": [{}]}

    run_hrana_scenario(tmp_path, scene, size=1)


def test_a_dump_may_exceed_the_limits_of_requests_and_statements(follower: str, database: str) -> None:
    url = f"/db/load?database={database}"
    inserts = f"INSERT INTO t VALUES ('{'é;' * 400}');\n" * 2500
    (result,) = send_request(follower, url, f"CREATE TABLE t(a); {inserts}".encode()).results
    assert result == {"last_insert_id": 2500}
    assert loaded(send_request(follower, url, f"INSERT INTO t VALUES (x'{'ab' * 2_200_000}')".encode()))
    sizes = query_rows(follower, database, "SELECT length(a), count(*) FROM t GROUP BY 1")
    assert sizes == [[800, 2500], [2_200_000, 1]]


def test_a_load_that_fails_changes_nothing(follower: str, database: str, tmp_path: Path) -> None:
    url = f"/db/load?database={database}"
    assert loaded(send_request(follower, url, b"CREATE TABLE t(a); INSERT INTO t VALUES (1)"))
    for dump, message in (
        (b"BEGIN; DELETE FROM t; COMMIT; nonsense", "syntax error"),
        (b"BEGIN TRANSACTION; DELETE FROM t;", "no COMMIT"),
        (b"DELETE FROM t; COMMIT", "no transaction is active"),
        (b"DELETE FROM t;" + b"SELECT 1;" * 1500 + b"INSERT INTO t VALUES ('", "unrecognized"),
    ):
        (result,) = send_request(follower, url, dump).results
        assert message in result["error"]
    assert loaded(send_request(follower, url, b"BEGIN; DELETE FROM t; ROLLBACK; -- due to errors"))
    assert loaded(send_request(follower, url, b"SAVEPOINT a; DELETE FROM t; ROLLBACK TO a; COMMIT"))
    file = file_of(SOURCE, tmp_path / "file.db")
    cut = gzip.compress(b"DELETE FROM t;" + b" " * (3 << 20))[:-4]
    for body in (b"", b"DELETE FROM t; '\xff'", cut, file[:5000], gzip.compress(file)[:-4]):
        assert send_request(follower, url, body).status == 400, body[:30]
    assert send_request(follower, f"/boot?database={database}", b"DELETE FROM t").status == 400
    assert send_request(follower, "/db/load?database=missing", file).status == 404
    assert query_rows(follower, database, "SELECT a FROM t") == [[1]]


def test_an_interrupted_upload_changes_nothing(follower: str, database: str) -> None:
    host, port = follower.split(":")
    with socket.create_connection((host, int(port))) as upload:
        head = f"POST /db/load?database={database} HTTP/1.1\r\nHost: x\r\nContent-Length: 900000"
        upload.sendall(f"{head}\r\n\r\nCREATE TABLE cut(a);{' ' * 600_000}".encode())
        assert loaded(send_request(follower, f"/db/execute?database={database}", ["CREATE TABLE t(a)"]))
    assert loaded(send_request(follower, f"/db/load?database={database}", b"INSERT INTO t VALUES (1)"))
    assert query_rows(follower, database, "SELECT name FROM sqlite_schema") == [["t"]]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system with space for small writes, but not for a temporary file of 60 MiB."""
    path = tmp_path / "small"
    path.mkdir()
    requires(MOUNTS)
    assert run(["mount", "-t", "tmpfs", "-o", "size=80m", "tmpfs", str(path)]).returncode == 0
    yield path
    assert run(["umount", "--lazy", str(path)]).returncode == 0


@pytest.mark.long
def test_temporary_files_leave_the_last_free_space_to_the_log(small_disk: Path) -> None:
    with Cluster(size=1, directory=small_disk) as cluster:
        endpoint = cluster.start().endpoints[0]
        assert loaded(send_request(endpoint, "/db/load", b"CREATE TABLE t(a); INSERT INTO t VALUES (1)"))
        response = send_request(endpoint, "/db/load", b"DELETE FROM t;" + b" " * (60 << 20))
        assert response.status == 429, response
        eventually(lambda: not leftovers(cluster), "the temporary files are removed")
        insert = ["INSERT INTO t VALUES (2)"]
        eventually(lambda: "error" not in send_request(endpoint, "/db/execute", insert).text, "a write")
        (small_disk / "filler").write_bytes(bytes(shutil.disk_usage(small_disk).free - (1 << 20)))
        response = send_request(endpoint, "/db/backup?fmt=sql")
        assert response.status == 429, response
        assert query_rows(endpoint, "main", "SELECT a FROM t") == [[1], [2]]
        eventually(lambda: not leftovers(cluster), "the temporary files are removed")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_loads_are_atomic_while_the_leader_changes(cluster: Cluster, database: str, tmp_path: Path, seed: int) -> None:
    chance, url = random.Random(seed), f"/db/load?database={database}"
    query = "SELECT count(*), min(a), max(a) FROM t"
    assert loaded(send_request(cluster.endpoints[0], url, b"CREATE TABLE t(a); INSERT INTO t VALUES (0)"))
    state = [[1, 0, 0]]
    for number in range(1, 40):
        count = chance.choice((10, 2500))
        dump = "DROP TABLE IF EXISTS t; CREATE TABLE t(a);" + f"INSERT INTO t VALUES ({number});" * count
        bodies = dump.encode(), file_of(f"BEGIN; {dump} COMMIT", tmp_path / f"{number}.db")
        with changing_leaders(cluster, chance.randrange(1 << 30)):
            response = send_request(chance.choice(cluster.endpoints), url, chance.choice(bodies))
        before, after = state, [[count, number, number]]
        state = query_rows(cluster.wait_leader().address.client, database, query)
        if OUTCOME_UNKNOWN_PREFIX in response.text:
            assert state in (before, after)
        else:
            assert state == (after if response.status == 200 and loaded(response) else before)


@pytest.mark.long
def test_memory_does_not_grow_with_the_database() -> None:
    def dump(rows_count: int) -> Iterator[bytes]:
        chance = random.Random(0)
        for _ in range(rows_count):
            yield f"INSERT INTO t VALUES (x'{chance.randbytes(20_000).hex()}');\n".encode()

    with Cluster(size=1) as cluster:
        server = cluster.start().members[0]
        endpoint, peaks_bytes = server.address.client, []
        for name, count in (("small", 1500), ("large", 6500)):  # 30 MB and 130 MB
            reset_peak(server.pid)
            chunks = chain([b"CREATE TABLE t(a);"], dump(count))
            assert loaded(post_chunked(endpoint, f"/db/load?database={name}&create", chunks))
            assert len(download(endpoint, f"/db/backup?database={name}&fmt=sql")) > 40_000 * count
            file = download(endpoint, f"/db/backup?database={name}&vacuum&compress")
            assert loaded(post_chunked(endpoint, f"/boot?database={name}b&create", [file]))
            assert query_rows(endpoint, f"{name}b", "SELECT count(*) FROM t") == [[count]]
            peaks_bytes.append(peak_bytes(server.pid))
        print(peaks_bytes)
        assert peaks_bytes[1] < peaks_bytes[0] + (60 << 20)
