"""Random SQLite files with random settings, and everything that sqlite3 can observe in a file."""

from __future__ import annotations

import random
import sqlite3
import struct
from contextlib import closing
from pathlib import Path

from dqlite_py.lib.sqltext import quote_identifier

WORDS = ("apple", "Banana", "cherry", "Āb", "\uff5e", "\U0001f34c", "nul\0inside", "", "zebra ")

# Each feature is a schema, and the tables that receive random rows with their column counts.
PORTABLE = (
    ("CREATE TABLE heap(a, b); CREATE INDEX heap_a ON heap(a DESC, b COLLATE NOCASE)", {"heap": 2}),
    ("CREATE TABLE keyed(k TEXT PRIMARY KEY, r REAL, u UNIQUE)", {"keyed": 3}),
    (
        (
            "CREATE TABLE clustered(v, k, j, PRIMARY KEY(j DESC, k COLLATE RTRIM)) WITHOUT ROWID;"
            "CREATE INDEX clustered_v ON clustered(v) WHERE v IS NOT NULL"
        ),
        {"clustered": 3},
    ),
    (
        (
            "CREATE TABLE counted(id INTEGER PRIMARY KEY AUTOINCREMENT);"
            "INSERT INTO counted VALUES (7), (900); DELETE FROM counted WHERE id = 900"
        ),
        {},
    ),
    ("CREATE TABLE gone(id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE gone", {}),
    (
        (
            "CREATE TABLE generated(v AS (typeof(a)), a, s AS (length(a)) STORED, b);"
            "CREATE INDEX generated_v ON generated(v, typeof(b))"
        ),
        {"generated": 2},
    ),
    ('CREATE TABLE "odd ""name"(rowid, _rowid_, "o id")', {'odd "name': 3}),
    (
        (
            "CREATE TABLE widened(a); INSERT INTO widened VALUES (1), (2);"
            "ALTER TABLE widened ADD COLUMN b INTEGER DEFAULT '5';"
            'ALTER TABLE widened ADD c DEFAULT -1.5; ALTER TABLE widened ADD d DEFAULT "word"'
        ),
        {"widened": 4},
    ),
    (
        (
            "CREATE TABLE typed(a INT) STRICT; INSERT INTO typed VALUES (1);"
            "ALTER TABLE typed ADD COLUMN b ANY DEFAULT '5'"
        ),
        {},
    ),
    (
        ("CREATE TABLE violating(a CHECK (a = 0), b REFERENCES missing(id));INSERT INTO violating VALUES (1, 2)"),
        {"violating": 2},
    ),
    (
        (
            "CREATE TABLE page(slug TEXT PRIMARY KEY, body);"
            "INSERT INTO page VALUES ('a', 'apple'), ('b', 'banana'), ('c', 'cherry');"
            "DELETE FROM page WHERE slug = 'a';"
            "CREATE VIRTUAL TABLE search USING fts5(body, content=page);"
            "INSERT INTO search(search) VALUES ('rebuild')"
        ),
        {},
    ),
    (
        (
            "CREATE VIRTUAL TABLE words USING fts5(body, content='');"
            "INSERT INTO words(rowid, body) VALUES (40, 'banana'), (2, 'cherry')"
        ),
        {},
    ),
    ("CREATE VIRTUAL TABLE [it's odd] USING 'FTS5'(a)", {}),
    ("CREATE VIRTUAL TABLE boxes USING rtree(id, x0, x1); INSERT INTO boxes VALUES (9, 1, 2)", {}),
    (
        (
            "CREATE TABLE audited(a); CREATE TABLE audit(a);"
            "CREATE VIEW broken AS SELECT * FROM lost;"
            "CREATE TRIGGER auditing AFTER INSERT ON audited"
            " BEGIN INSERT INTO audit VALUES (1); END"
        ),
        {"audited": 1},
    ),
    (
        (
            "CREATE TABLE custom(a COLLATE backwards CHECK (twice(a) NOT NULL),"
            " b DEFAULT (twice(1)));"
            "PRAGMA writable_schema=ON; INSERT INTO sqlite_master VALUES"
            "('table', 'vectors', 'vectors', 0, 'CREATE VIRTUAL TABLE vectors USING vec0(e)');"
            "PRAGMA writable_schema=RESET"
        ),
        {"custom": 2},
    ),
)
# Without the collation or function these indexes cannot be sorted, which UTF-16 would require.
UTF8_ONLY = (
    (
        (
            "CREATE TABLE sorted(a, b);"
            "CREATE INDEX sorted_a ON sorted(a COLLATE backwards DESC, b);"
            "CREATE TABLE sorted_key(k COLLATE backwards PRIMARY KEY, v) WITHOUT ROWID"
        ),
        {"sorted": 2, "sorted_key": 2},
    ),
    (
        (
            "CREATE TABLE computed(a, b, c AS (twice(b)));"
            "CREATE INDEX computed_a ON computed(a, twice(a)) WHERE twice(b) NOT NULL"
        ),
        {"computed": 2},
    ),
    ("CREATE TABLE latin(a); INSERT INTO latin VALUES (CAST(x'e4f6fc' AS TEXT))", {}),
)

# Schemas of a table t(a, b), whose content depends on a built-in that the program has replaced.
WITH_OWN_BUILT_INS = (
    "CREATE TABLE t(a, b, c AS (upper(a)) STORED UNIQUE)",
    "CREATE TABLE t(a, b, c AS (upper(a)) UNIQUE)",
    "CREATE TABLE t(a, b, c AS (ifnull(a, b))); CREATE INDEX i ON t(c)",
    "CREATE TABLE t(a, b); CREATE UNIQUE INDEX i ON t(upper(a)); CREATE INDEX plain ON t(b)",
    "CREATE TABLE t(a TEXT, b); CREATE INDEX i ON t(upper(a))",
    "CREATE TABLE t(a, b); CREATE INDEX i ON t(ifnull(a, b))",
    "CREATE TABLE t(a, b); CREATE INDEX i ON t(round(b))",
    "CREATE TABLE t(a, b); CREATE INDEX i ON t(b) WHERE a LIKE 'é%'",
    "CREATE TABLE t(a COLLATE NOCASE, b); CREATE INDEX i ON t(b) WHERE a > 'f'",
    "CREATE TABLE t(a COLLATE NOCASE UNIQUE, b); CREATE INDEX i ON t(twice(a))",
    "CREATE TABLE t(a, b); CREATE INDEX i ON t((a || '') COLLATE RTRIM DESC)",
    "CREATE TABLE t(a COLLATE NOCASE PRIMARY KEY, b) WITHOUT ROWID; CREATE INDEX i ON t(b > 0)",
    "CREATE TABLE t(a, b, c AS (twice(a))); CREATE INDEX i ON t(upper(a))",
)


def _connect_with_own_built_ins(path: Path) -> sqlite3.Connection:
    connection = connect(path)
    for name, count, function in (
        ("upper", 1, str.upper),
        ("round", 1, round),
        ("ifnull", 2, lambda _, second: second),
        ("like", 2, lambda pattern, text: text.lower().startswith(pattern[:-1])),
    ):
        connection.create_function(name, count, function, deterministic=True)
    for name in ("NOCASE", "RTRIM"):
        connection.create_collation(name, lambda left, right: (left < right) - (left > right))
    return connection


def write_with_own_built_ins(path: Path, schema: str, rows: int = 150) -> bytes:
    """Write a database with a schema of WITH_OWN_BUILT_INS to ``path`` and return its bytes."""
    with closing(_connect_with_own_built_ins(path)) as connection:
        connection.executescript(f"{schema}; BEGIN")
        values = [(f"{'éÉzß'[number % 4]}{number}", number + 0.5) for number in range(rows)]
        connection.executemany("INSERT INTO t(a, b) VALUES (?, ?)", values)
        connection.execute("COMMIT")
    return path.read_bytes()


def seen_with_own_built_ins(path: Path) -> list[object]:
    """Return the rows and indexes of such a file, after checking that they match under the program's functions."""
    with closing(_connect_with_own_built_ins(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return [*connection.execute("SELECT * FROM t NOT INDEXED"), *connection.execute("PRAGMA index_list(t)")]


def connect(path: Path) -> sqlite3.Connection:
    """Open a file with a collation and a function that servers do not have."""
    connection = sqlite3.connect(path, isolation_level=None)
    connection.create_collation("backwards", lambda left, right: (left < right) - (left > right))
    connection.create_function("twice", 1, lambda value: 2 * len(repr(value)), deterministic=True)
    connection.execute("PRAGMA ignore_check_constraints=ON")
    connection.execute("PRAGMA synchronous=OFF")
    return connection


def _first_page(rng: random.Random, encoding: int) -> bytes:
    """Return an empty database with settings of which SQL cannot choose all."""
    page_size = rng.choice((512, 1024, 4096, 4096, 16384, 65536))
    reserved, schema_format = rng.choice((0, 0, 8, 32)), rng.choice((1, 4, 4))
    auto_vacuum = rng.randrange(3)
    page = bytearray(page_size)
    page[:16] = b"SQLite format 3\0"
    stored_size = 1 if page_size == 65536 else page_size
    struct.pack_into(">HBBBBBBII", page, 16, stored_size, 1, 1, reserved, 64, 32, 32, 1, 1)
    struct.pack_into(">IIIIII", page, 44, schema_format, 0, auto_vacuum > 0, encoding, 0, 0)
    struct.pack_into(">I", page, 64, auto_vacuum == 2)
    struct.pack_into(">II", page, 92, 1, 3_040_000)
    struct.pack_into(">BHHHB", page, 100, 0x0D, 0, 0, (page_size - reserved) & 0xFFFF, 0)
    return bytes(page)


def _value(rng: random.Random) -> object:
    return rng.choice(
        (
            None,
            rng.randrange(-(1 << 63), 1 << 63),
            rng.randrange(3),
            rng.choice((1.0, 0.5, 1e300)),
            rng.choice(WORDS) + rng.choice(WORDS),
            rng.choice(WORDS) * rng.randrange(300),
            rng.randbytes(rng.choice((0, 5, 3000))),
        )
    )


def random_file(rng: random.Random, path: Path, *, rows_max: int = 40) -> bytes:
    """Write a random database to ``path`` and return its bytes."""
    encoding = rng.choice((1, 1, 1, 2, 3))
    path.write_bytes(_first_page(rng, encoding))
    features = [*PORTABLE, *(UTF8_ONLY if encoding == 1 else ())]
    with closing(connect(path)) as connection:
        connection.execute(f"PRAGMA journal_mode={rng.choice(('WAL', 'MEMORY'))}")
        for schema, tables in rng.sample(features, rng.randrange(len(features) + 1)):
            connection.executescript(schema)
            connection.execute("BEGIN")
            for table, columns in tables.items():
                marks = ", ".join("?" * columns)
                rows = [[_value(rng) for _ in range(columns)] for _ in range(rng.randrange(rows_max))]
                connection.executemany(f"INSERT OR IGNORE INTO {quote_identifier(table)} VALUES ({marks})", rows)
                if table not in ("clustered", "sorted_key"):
                    connection.execute(f"DELETE FROM {quote_identifier(table)} WHERE oid % 3 = 1")
            connection.execute("COMMIT")
        if rng.random() < 0.5:
            connection.execute("ANALYZE")
        for pragma in ("user_version", "application_id"):
            connection.execute(f"PRAGMA {pragma}={rng.randrange(-5, 1 << 31)}")
    return path.read_bytes()


def observable_contents(path: Path) -> dict[str, object]:
    """Return the schema, the header fields and the rowids and typed values of every table."""
    with closing(connect(path)) as connection:
        schema = connection.execute(
            "SELECT type, name, tbl_name, sql, rootpage > 0 FROM sqlite_master"
            " WHERE tbl_name NOT GLOB '_dqlite_*' ORDER BY rowid"
        ).fetchall()
        found: dict[str, object] = {"schema": schema}
        for pragma in ("user_version", "application_id"):
            found[pragma] = connection.execute(f"PRAGMA {pragma}").fetchall()
        connection.text_factory = lambda data: ("text", data)
        for kind, name, _, sql, is_stored in schema:
            if kind == "table" and is_stored:
                columns = "*" if "WITHOUT ROWID" in sql else "oid, *"
                rows = connection.execute(f"SELECT {columns} FROM {quote_identifier(name)}")
                found[f"rows of {name}"] = sorted(map(repr, rows))
    return found


def integrity_problems(path: Path) -> list[str]:
    """Return what the integrity check finds, with the collation and the function present."""
    with closing(connect(path)) as connection:
        rows = connection.execute("PRAGMA integrity_check").fetchall()
    return [problem for (problem,) in rows if problem != "ok"]


def create_database_file(path: Path, script: str) -> bytes:
    """Write the database that a script creates to ``path`` and return its bytes."""
    with closing(connect(path)) as connection:
        connection.executescript(script)
    return path.read_bytes()
