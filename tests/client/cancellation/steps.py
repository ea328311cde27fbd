"""Short random programs that reach every path of the driver, and the runners of their steps."""

from __future__ import annotations

from random import Random
from typing import Any, NamedTuple

from tests.client.programs import generator
from tests.client.programs.functions import register_functions

REQUEST_BYTES = 2000  # in place of the driver's limit, so that small inputs take several requests
BLOB_BYTES = 5000
SETUP = f"""
    DROP TABLE IF EXISTS child; DROP TABLE IF EXISTS item; DROP TABLE IF EXISTS file;
    CREATE TABLE item(id INTEGER PRIMARY KEY, n, data);
    CREATE TABLE child(item REFERENCES item DEFERRABLE INITIALLY DEFERRED);
    CREATE TABLE file(data);
    INSERT INTO file VALUES (CAST(printf('%.*c', {BLOB_BYTES}, 'a') AS BLOB));
    INSERT INTO item(n) VALUES (1)
"""
INSERT = "INSERT INTO item(n, data) VALUES (?, ?)"
COUNTERS = "SELECT changes(), last_insert_rowid()"
TOTALS = "SELECT count(*), sum(n), sum(length(data)), ? FROM item"
# More than the flow control window, so that fetching has to wait.
STREAM = """WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT 150)
    SELECT x, zeroblob(9000) FROM r"""


class Step(NamedTuple):
    """One step of a program. ``action`` names a method of ``StepRunner``."""

    action: str
    arguments: tuple[Any, ...] = ()

    def __repr__(self):
        return f"{self.action}{self.arguments!r:.160}"


def execute(sql, *parameters):
    return Step("execute", (sql, parameters))


COMMIT, ROLLBACK, CHANGE_LEADER = Step("commit"), Step("rollback"), Step("change_leader")


def _script(number, padding_bytes):
    insert = f"INSERT INTO item(n, data) VALUES ({number}, '{'x' * padding_bytes}');"
    return f"{insert} UPDATE item SET n = n + 1; {insert}"


def _fragments(number):
    insert = execute(INSERT, number, "small")
    runs = [(number + run, "x" * 900) for run in range(5)]
    return {
        "write": [insert, execute(COUNTERS), execute("UPDATE item SET n = 2 * n")],
        "large value": [execute(INSERT, number, bytes(300_000))],
        "repeated query": [execute(TOTALS, 1), execute(TOTALS, 2), execute(TOTALS, 3)],
        "stream": [Step("open", (STREAM,)), Step("fetch", (20,)), Step("fetch", (500,))],
        "executemany": [Step("executemany", (INSERT, runs))],
        "script": [Step("script", (_script(number, 1),)), Step("script", (_script(number, 300),))],
        "script with BEGIN": [Step("script", (f"BEGIN; {_script(number, 1)} COMMIT;",))],
        "blob": [Step("write_blob", (number, bytes([number]) * 4500)), Step("read_blob")],
        "savepoints": [
            *(execute("SAVEPOINT a"), insert, execute("SAVEPOINT b"), insert),
            *(execute("ROLLBACK TO b"), execute("RELEASE a")),
        ],
        "read transaction": [
            *(COMMIT, execute("BEGIN"), execute(TOTALS, 5), execute("SAVEPOINT a"), execute(TOTALS, 6)),
            *(insert, execute("ROLLBACK TO a"), insert, COMMIT, execute("BEGIN"), execute(TOTALS, 7), COMMIT),
        ],
        "temporary table": [
            *(execute("CREATE TEMP TABLE IF NOT EXISTS copy AS SELECT n FROM item"), COMMIT),
            *(execute("INSERT INTO copy VALUES (?)", number), execute("SELECT * FROM copy"), COMMIT),
            *(execute("INSERT INTO item(n) SELECT sum(n) FROM copy"), execute("DROP TABLE copy"), COMMIT),
        ],
        "functions": [
            *(Step("register_functions"), COMMIT, execute("SELECT size(n) FROM item")),
            *(execute("BEGIN"), execute("SELECT sizes_of(n) FROM item")),
            *(execute("UPDATE item SET n = size(n)"), COMMIT, execute("INSERT INTO item(n) VALUES (size(?))", number)),
        ],
        "rollback": [insert, ROLLBACK],
        "conflict": [insert, execute("INSERT OR ROLLBACK INTO item(id) VALUES (1)")],
        "foreign key": [*(execute("INSERT INTO child VALUES (999)"), COMMIT), execute("DELETE FROM child")],
        "replay": [insert, CHANGE_LEADER, execute(TOTALS, 4), CHANGE_LEADER, COMMIT],
    }


TEMPORARY_PATH = "temporary table"  # it needs a current server and a stable leader
FUNCTIONS_PATH = "functions"  # it needs a current server, and a function may catch a signal's exception
PATHS = tuple(path for path in _fragments(0) if path not in {TEMPORARY_PATH, FUNCTIONS_PATH})


def program_for_paths(paths, seed):
    """Return a program that takes these paths, between a first write and a final commit."""
    random = Random(seed)
    steps = [execute(INSERT, 0, "first")] if random.random() < 0.5 else []
    for path in paths:
        steps += _fragments(random.randrange(1, 100))[path]
    return [*steps, execute(TOTALS, 0), COMMIT]


def general_program(seed, length, isolation_level):
    """Return a program of the general generator, with schema changes, triggers and FTS5."""
    random, steps = Random(seed), []
    for step in generator.program(seed, length, isolation_level=isolation_level):
        if step.sql in {generator.COMMIT, generator.ROLLBACK}:
            steps.append(Step(step.sql))
        elif not step.is_many:
            steps.append(execute(step.sql, *step.parameters))
        elif len(repr(step.parameters)) < REQUEST_BYTES:
            steps.append(Step("executemany", (step.sql, step.parameters)))
        if random.random() < 0.02:
            steps.append(CHANGE_LEADER)
    return [*steps, COMMIT]


class StepRunner:
    """Runs steps on a connection, and returns what the application sees."""

    def __init__(self, connection):
        self.connection = connection
        self._cursor = self._blob = None

    def execute(self, sql, parameters):
        cursor = self.connection.execute(sql, parameters)
        names = [column[0] for column in cursor.description or ()]
        return names, sorted(map(repr, cursor.fetchall())), cursor.rowcount

    def register_functions(self):
        register_functions(self.connection)

    def executemany(self, sql, runs):
        return self.connection.executemany(sql, runs).rowcount

    def script(self, text):
        self.connection.executescript(text)

    def commit(self):
        self.connection.commit()

    def rollback(self):
        self.connection.rollback()

    def open(self, sql):
        self._cursor = None
        self._cursor = self.connection.execute(sql)

    def fetch(self, count):
        rows = [] if self._cursor is None else self._cursor.fetchmany(count)
        return [(number, len(data)) for number, data in rows]

    def write_blob(self, offset, data):
        blob = self.connection.blobopen("file", "data", 1)
        blob.seek(offset)
        blob.write(data)

    def read_blob(self):
        """Read the whole blob. After an interruption, continue with the same handle."""
        if self._blob is None:
            self._blob = self.connection.blobopen("file", "data", 1)
        data, self._blob = self._blob.read(), None
        return data

    def forget_reads(self):
        self._cursor = self._blob = None


class Sqlite3StepRunner(StepRunner):
    """Runs steps on ``sqlite3``, without open cursors or blobs, which would hold a transaction."""

    def executemany(self, sql, rows):
        """With autocommit, apply all rows or none, as docs/sql-reference.md says of the driver."""
        if self.connection.in_transaction or self.connection.isolation_level is not None:
            return super().executemany(sql, rows)
        with self.connection:
            self.connection.execute("BEGIN")
            return super().executemany(sql, rows)

    def open(self, sql):
        self._cursor = self.connection.execute(sql).fetchall()

    def fetch(self, count):
        rows = self._cursor or []
        self._cursor = rows[count:]
        return [(number, len(data)) for number, data in rows[:count]]

    def script(self, text):
        self.connection.commit()
        self.connection.executescript(text)

    def write_blob(self, offset, data):
        old = self.read_blob()
        new = old[:offset] + data + old[offset + len(data) :]
        # Like a blob write, this statement begins no transaction.
        self.connection.execute("WITH unused AS (SELECT 1) UPDATE file SET data = ?", (new,))

    def read_blob(self):
        return self.connection.execute("SELECT data FROM file").fetchone()[0]
