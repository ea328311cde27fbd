"""The pragmas and counters of a request's connection, compared with ``sqlite3``."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.kit.clients.web_client import call_handler, request
from tests.server.api.hrana.simulated import run_hrana_scenario
from tests.server.api.sql_http.handlers import sql_handler

SCHEMA = [
    "CREATE TABLE item (id INTEGER PRIMARY KEY, code UNIQUE CHECK (code > 0))",
    "CREATE TABLE part (item REFERENCES item)",
    "CREATE TABLE chain (n)",
    "CREATE TRIGGER grow AFTER INSERT ON chain WHEN new.n < 4 BEGIN INSERT INTO chain VALUES (new.n + 1); END",
]
COUNTERS = "SELECT changes(), total_changes(), last_insert_rowid(), (SELECT count(*) FROM item)"
FAILURES = [
    "INSERT INTO item VALUES (1, 1), (2, 2)", COUNTERS,
    "INSERT INTO item VALUES (3, 3), (4, 1)", COUNTERS,
    "INSERT OR FAIL INTO item VALUES (5, 5), (6, 6), (7, 1)", COUNTERS,
    "INSERT INTO nowhere VALUES (1)", COUNTERS,
    "UPDATE item SET code = 9 WHERE 0 RETURNING id", COUNTERS,
    "INSERT INTO chain VALUES (1)", "INSERT INTO item VALUES (8, 1)", "INSERT OR FAIL INTO item VALUES (9, 9), (10, 1)",
    "INSERT INTO item VALUES (11, 11), (12, 1)", "CREATE TABLE other (a)", COUNTERS,
]  # fmt: skip
PRAGMAS = [
    "PRAGMA main.'foreign_keys'(+1)", "INSERT INTO part VALUES (7)", "PRAGMA foreign_keys",
    "PRAGMA [recursive_triggers] = yes", "INSERT INTO chain VALUES (1)", "SELECT count(*) FROM chain",
    "PRAGMA ignore_check_constraints = 0x1", "INSERT INTO item VALUES (1, -1)",
    "PRAGMA busy_timeout = 7500", "PRAGMA busy_timeout",
    "PRAGMA query_only /* ; */ = on", "DELETE FROM item", COUNTERS, "PRAGMA query_only = 0", "DELETE FROM item",
]  # fmt: skip
READS = [
    "PRAGMA recursive_triggers = 1", "BEGIN", "PRAGMA foreign_keys = 1", "PRAGMA foreign_keys",
    "SELECT * FROM pragma_recursive_triggers", "WITH one AS (SELECT 1) SELECT * FROM one", "RELEASE none", "COMMIT",
]  # fmt: skip


def run_on_sqlite(path: Path, statements: list[str]) -> list[Any]:
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(";".join(SCHEMA))
    outcomes: list[Any] = []
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        for sql in statements:
            try:
                outcomes.append([list(row) for row in connection.execute(sql)])
            except sqlite3.Error as error:
                outcomes.append(str(error))
    return outcomes


def run_requests(tmp_path: Path, *requests: tuple[str, list[str]]) -> list[list[Any]]:
    """Send requests to a database that has SCHEMA, and return the error or the rows of each result."""
    outcomes = []

    async def scene(cluster: Any) -> None:
        handler = sql_handler(cluster.leader, tmp_path)
        for path, body in (("execute?", SCHEMA), *requests):
            sent = request(f"/db/{path}&database=app", json.dumps(body).encode())
            results = (await call_handler(handler, sent)).json()["results"]
            outcomes.append([one.get("error") or one.get("values", []) for one in results])

    run_hrana_scenario(tmp_path, scene, size=1)
    return outcomes[1:]


@pytest.mark.parametrize("path", ["request?", "execute?"])
@pytest.mark.parametrize(
    "statements",
    [FAILURES, PRAGMAS, READS, ["BEGIN", *FAILURES, *PRAGMAS, "COMMIT", COUNTERS]],
    ids=["failures", "pragmas", "reads", "transaction"],
)
def test_a_request_behaves_like_one_sqlite_connection(tmp_path: Path, path: str, statements: list[str]) -> None:
    assert run_requests(tmp_path, (path, statements)) == [run_on_sqlite(tmp_path / "model.db", statements)]


def test_or_fail_keeps_earlier_rows_unless_the_request_is_atomic(tmp_path: Path) -> None:
    insert = "INSERT OR FAIL INTO item VALUES ({0}, {0}), (9, {0})".format
    writes = ("execute?", [insert(1)]), ("execute?", [f"{insert(2)}; SELECT 1"]), ("execute?transaction", [insert(3)])
    *failures, rows = run_requests(tmp_path, *writes, ("query?", ["SELECT id FROM item"]))
    assert failures == [["UNIQUE constraint failed: item.code"]] * 3
    assert rows == [[[1], [2]]]


def test_pragmas_apply_to_an_atomic_request_and_end_with_it(tmp_path: Path) -> None:
    body = ["PRAGMA recursive_triggers = 1", "INSERT INTO chain VALUES (1)", "SELECT count(*) FROM chain"]
    atomic, later = run_requests(tmp_path, ("request?transaction", body), ("query?", ["PRAGMA recursive_triggers"]))
    assert (atomic[2], later) == ([[4]], [[[0]]])


def test_state_that_would_not_last_is_refused(tmp_path: Path) -> None:
    temporary = "CREATE TEMP TABLE scratch (a)"
    late = ["SELECT 1; PRAGMA recursive_triggers = 1; SELECT * FROM pragma_recursive_triggers"]
    requests = ["PRAGMA foreign_keys = 1"], [temporary], [f"BEGIN; {temporary}; COMMIT"]
    for (outcome,) in run_requests(tmp_path, *(("request?", body) for body in requests), ("query?", late)):
        assert isinstance(outcome, str)


def test_a_query_keeps_its_rows_if_a_later_statement_rolls_back(tmp_path: Path) -> None:
    body = [
        "BEGIN",
        "INSERT INTO item VALUES (1, 1)",
        "SELECT id FROM item",
        "INSERT OR ROLLBACK INTO item VALUES (1, 1)",
    ]
    (outcomes,) = run_requests(tmp_path, ("request?", body))
    assert outcomes[2] == [[1]]
