"""Random requests with transactions and multi-statement strings, compared with ``sqlite3``."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from typing import Any, Final, NamedTuple

import pytest

from dqlite_py.server.api.sql_http.error_messages import OUTCOME_UNKNOWN_PREFIX
from dqlite_py.server.api.sql_http.scripts import LEFT_OPEN_MESSAGE
from harness.processes import Cluster, eventually
from tests.server.api.sql_http.http_client import HttpResponse, send_request
from tests.server.api.sql_http.leader_changes import changing_leaders

pytestmark = pytest.mark.process

SCHEMA: Final = "CREATE TABLE t(id INTEGER PRIMARY KEY, k UNIQUE, v); CREATE TABLE log(entry)"
STATE: Final = (
    "SELECT id, k, quote(v) FROM t ORDER BY id",
    "SELECT rowid, quote(entry) FROM log ORDER BY rowid",
    "SELECT name FROM sqlite_master WHERE name NOT GLOB 'sqlite_*' ORDER BY name",
)
TRIGGER: Final = """CREATE TRIGGER audit AFTER UPDATE ON t BEGIN
    INSERT INTO log VALUES (CASE WHEN new.k THEN 'end;' END); -- END;
    SELECT RAISE(ROLLBACK, 'unlucky') WHERE new.k = 7; END"""
VALUES: Final = (None, 0, -(1 << 63), (1 << 53) + 1, 1.5, "", "a;'b", "x'1'", b"", b"\0\xff")
SAVEPOINTS: Final = ("a", "A", '"a"', "[b;]", "`b;`", "statement", "☃$1")
SEPARATORS: Final = (";", ";\n", "; -- ';\n", " /* ; */ ;;")
ANY_ERROR: Final = "any error"


class Statement(NamedTuple):
    """A statement that the model runs by itself, so that it does not depend on our splitting."""

    sql: str
    values: tuple[Any, ...] = ()

    @property
    def verb(self) -> str:
        return self.sql.split()[0].upper()

    @property
    def is_read_only(self) -> bool:
        return self.verb not in {"INSERT", "UPDATE", "DELETE", "CREATE", "DROP"} and self.sql != "BEGIN nonsense"


def random_control(chance: random.Random) -> str:
    name = chance.choice(SAVEPOINTS)
    choices = (
        *("BEGIN", "begin immediate", "BEGIN /* ; */ EXCLUSIVE TRANSACTION", "BEGIN nonsense"),
        *("COMMIT", "COMMIT", "END", "end transaction", "ROLLBACK", "ROLLBACK TRANSACTION"),
        *(f"SAVEPOINT {name}", f"SAVEPOINT {name}", f"RELEASE {name}", f"RELEASE SAVEPOINT {name}"),
        *(f"ROLLBACK TO {name}", f"ROLLBACK TRANSACTION TO SAVEPOINT {name}"),
    )
    return chance.choice(choices)


def random_statement(chance: random.Random, control_share: float) -> Statement:
    if chance.random() < control_share:
        return Statement(random_control(chance))
    key, value = chance.randrange(12), chance.choice(VALUES)
    choices = (
        Statement("INSERT INTO t(k, v) VALUES (?, ?)", (key, value)),
        Statement("INSERT OR REPLACE INTO t(k, v) VALUES (?2, ?1)", (value, key)),
        Statement(f"INSERT OR ROLLBACK INTO t(k, v) VALUES ({key}, '?;')"),
        Statement("INSERT INTO log VALUES (last_insert_rowid())"),
        Statement("UPDATE t SET v = ? WHERE k = ?", (value, key)),
        Statement(f"DELETE FROM t WHERE k % 4 = {key} RETURNING 1"),
        Statement(f"DELETE FROM log WHERE rowid % 3 = {key}"),
        Statement("SELECT k, quote(v) FROM t ORDER BY k"),
        Statement("SELECT count(*), last_insert_rowid() FROM log"),
        Statement(chance.choice((TRIGGER, "DROP TRIGGER audit", "INSERT INTO nowhere VALUES (1)"))),
    )
    return chance.choice(choices)


def random_request(chance: random.Random) -> list[list[Statement]]:
    share = chance.choice((0, 0.15, 0.4))
    strings = [
        [random_statement(chance, share) for _ in range(chance.choice((1, 1, 1, 2, 4)))]
        for _ in range(chance.randint(1, 7))
    ]
    if chance.random() < 0.4:
        strings = [[Statement("BEGIN")], *strings, [Statement("COMMIT")]]
    return strings


def encoded(chance: random.Random, string: list[Statement]) -> list[Any]:
    text = chance.choice(SEPARATORS).join(one.sql for one in string)
    values = [
        chance.choice((list(value), f"x'{value.hex()}'")) if isinstance(value, bytes) else value
        for one in string
        for value in one.values
    ]
    return [text + chance.choice(("", ";", "; -- done")), *values]


class Model:
    """Runs one request on a copy of the database, as rqlite runs it on SQLite."""

    def __init__(self, image: bytes) -> None:
        self.connection = sqlite3.connect(":memory:", isolation_level=None)
        self.connection.deserialize(image)
        self.results: list[dict[str, Any]] = []  # the fields that each result must have
        self.commits = [(-1, image)]  # each committed state, and the string that led to it
        self._begin_failed = False  # outside a transaction, so that nothing more runs
        self._first_open: int | None = None  # the string that began the open transaction

    def run(self, strings: list[list[Statement]], *, atomic: bool, read_only: bool) -> None:
        connection = self.connection
        if atomic:
            connection.execute("BEGIN")
        for number, string in enumerate(strings):
            self.results.append(self._run_string(number, string, atomic=atomic))
            if atomic and "error" in self.results[-1]:
                self.results[:-1] = [{} for _ in self.results[:-1]]
                return
        if atomic:
            connection.execute("COMMIT")
            self.commits.append((0, connection.serialize()))
        elif self._first_open is not None:
            if read_only:  # no write is lost, so only the last string fails
                self._first_open = len(strings) - 1
            self._replace_successes({"error": LEFT_OPEN_MESSAGE})

    def _run_string(self, number: int, string: list[Statement], *, atomic: bool) -> dict[str, Any]:
        if self._begin_failed:
            return {"error": ANY_ERROR}
        expected: dict[str, Any] = {}
        for statement in string:
            ends = statement.verb in {"COMMIT", "END", "ROLLBACK"} and " TO " not in statement.sql
            if atomic and (ends or statement.verb == "BEGIN"):
                return {"error": ANY_ERROR}
            expected = self._run_statement(statement)
            if atomic:
                pass
            elif not self.connection.in_transaction:
                self._begin_failed = statement.verb == "BEGIN"
                self._first_open = None
                self.commits.append((number, self.connection.serialize()))
            elif self._first_open is None:
                self._first_open = number
            if "error" in expected:
                break
        return expected

    def _run_statement(self, statement: Statement) -> dict[str, Any]:
        try:
            cursor = self.connection.execute(statement.sql, statement.values)
            rows = [list(row) for row in cursor]
        except sqlite3.Error as error:
            return {"error": str(error)}
        if cursor.description:
            return {"values": rows or None}
        if statement.verb == "INSERT":
            return {"rows_affected": 1, "last_insert_id": cursor.lastrowid}
        is_counted = statement.verb in {"UPDATE", "DELETE"}
        return {"rows_affected": cursor.rowcount or None} if is_counted else {}

    def _replace_successes(self, fields: dict[str, Any]) -> None:
        tail = self.results[self._first_open :]
        self.results[self._first_open :] = [one if "error" in one else fields for one in tail]


def state_of(image: bytes) -> list[Any]:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.deserialize(image)
        return [[list(row) for row in connection.execute(sql)] for sql in STATE]


def server_state(endpoint: str, database: str) -> list[Any]:
    def read() -> list[Any] | None:
        response = send_request(endpoint, f"/db/query?database={database}&transaction", STATE)
        return [one.get("values", []) for one in response.results] if response.status == 200 else None

    state = eventually(read, "the database can be read")
    assert state is not None
    return state


def allowed_images(model: Model, response: HttpResponse) -> list[bytes]:
    """Check the results, and return the states in which the database may be afterwards."""
    if response.status != 200:
        assert response.status in {503, 504}, response
        return [model.commits[0][1]]
    results = response.results
    faults = [at for at, one in enumerate(results) if "error" in one and "error_v2" not in one]
    first_fault = min(faults, default=len(results))
    for result, expected in zip(results[:first_fault], model.results, strict=not faults):
        assert ("error" in result) == ("error" in expected), (result, expected)
        if expected.get("error") != ANY_ERROR:
            assert {name: result.get(name) for name in expected} == expected
    if not faults:
        return [model.commits[-1][1]]
    unknown = [at for at in faults if results[at]["error"].startswith(OUTCOME_UNKNOWN_PREFIX)]
    before = [image for at, image in model.commits if at < first_fault]
    return [before[-1], *(image for at, image in model.commits if at in {first_fault, *unknown})]


def compare(cluster: Cluster, database: str, seed: int, requests: int) -> None:
    print(f"seed {seed}")
    chance = random.Random(seed)
    with closing(sqlite3.connect(":memory:")) as empty:
        empty.executescript(SCHEMA)
        image = empty.serialize()
    assert "error" not in send_request(cluster.endpoints[0], f"/db/execute?database={database}", [SCHEMA]).text
    for _ in range(requests):
        strings, endpoint = random_request(chance), chance.choice(cluster.endpoints)
        path, atomic = chance.choice(("execute", "request")), chance.random() < 0.25
        url = f"/db/{path}?database={database}{'&transaction' * atomic}"
        body = [encoded(chance, string) for string in strings]
        print(url, body)
        model = Model(image)
        with closing(model.connection):
            read_only = path == "request" and all(one.is_read_only for string in strings for one in string)
            model.run(strings, atomic=atomic, read_only=read_only)
        allowed = allowed_images(model, send_request(endpoint, url, body))
        state = server_state(endpoint, database)
        matching = [one for one in allowed if state_of(one) == state]
        assert matching, (state, [state_of(one) for one in allowed])
        image = matching[0]


@pytest.mark.regression_seeds(2027014)
@pytest.mark.parametrize(
    ("seed", "requests"), [(0, 100), *(pytest.param(n, 500, marks=pytest.mark.long) for n in (1, 2, 2027014))]
)
def test_requests_match_sqlite(cluster: Cluster, database: str, seed: int, requests: int) -> None:
    compare(cluster, database, seed, requests)


@pytest.mark.parametrize(
    ("seed", "requests"), [(3, 40), *(pytest.param(n, 500, marks=pytest.mark.long) for n in (4, 5))]
)
def test_results_stay_true_while_the_leader_changes(cluster: Cluster, database: str, seed: int, requests: int) -> None:
    with changing_leaders(cluster, seed):
        compare(cluster, database, seed, requests)
