"""User-defined indexes stay correct through puts and deletes, and never make one fail."""

from __future__ import annotations

import json
from random import Random

import apsw
import pytest

from dqlite_py.etcd.kv import indexes, store
from dqlite_py.replica.sqlite.statement_errors import StatementError

NODE = "json_extract(value, '$.spec.nodeName')"
ALLOWED = (
    NODE,
    "JSON ->> 'n'",
    """value ->> '$.labels."app.kubernetes.io/name"[0]'""",
    "json_extract(json, '$.list[#-1]')",
    "lower(substr(key, -3, 2))",
    "coalesce(json_extract(value, '$.n'), nullif(trim(value), 'it''s'), 5)",
    "substr(key, instr(key, '/'))",
    "length(value)",
)
NAMES = {"app.kubernetes.io/name": ["x"]}
DOCUMENT = {"spec": {"nodeName": "n1"}, "n": 1.5, "list": [None, "\N{SNOWMAN}"], "labels": NAMES}


def keyspace() -> apsw.Connection:
    """Return a keyspace database with the members' settings that affect expressions."""
    connection = apsw.Connection(":memory:")
    connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    store.create_tables(connection)
    return connection


def some_bytes(random: Random) -> bytes:
    """Return random bytes that a client might send, often nearly valid JSON."""
    data = bytearray(json.dumps(DOCUMENT, ensure_ascii=random.random() < 0.5).encode())
    for _ in range(random.choice((0, 0, 1, 3))):
        data[random.randrange(len(data))] = random.randrange(256)
    others = (b"", b"[" * 3000, b"\0{}", b"\xff\xfe", b"7", b"it's")
    return bytes(data) if random.random() < 0.7 else random.choice(others)


@pytest.mark.parametrize("expression", ALLOWED)
def test_a_maintained_index_equals_a_rebuilt_one_for_any_values(expression: str) -> None:
    random, session = Random(expression), keyspace()
    create = f"CREATE INDEX one ON kv ({expression});"
    indexes.execute_index_statement(session, create)

    def entries() -> list[tuple[object, ...]]:
        return session.execute("SELECT * FROM index_one").fetchall()

    for number in range(2, 400):
        value = None if number % 9 == 0 else some_bytes(random)
        row_id = store.row_id(number, 0, int(value is None))
        row = (row_id, some_bytes(random), 1, 1, 0, value)
        session.execute("INSERT INTO revisions VALUES(?, ?, ?, ?, ?, ?)", row)
        if number % 5 == 0:
            doomed = store.row_id(random.randrange(number), 0, 0)
            session.execute("DELETE FROM revisions WHERE id = ?", (doomed,))
    kept = entries()
    assert len(kept) > 50
    indexes.execute_index_statement(session, "DROP INDEX one")
    assert not session.execute("SELECT name FROM sqlite_schema WHERE name LIKE '%one%'").fetchall()
    indexes.execute_index_statement(session, create)
    assert entries() == kept
    session.execute("DELETE FROM revisions")
    assert entries() == []


@pytest.mark.parametrize(
    ("expression", "reason"),
    [
        ("value", "expression of key or value"),
        ("lower('x')", "expression of key or value"),
        ("json_extract(value, '$.a[x')", "is not a path"),
        ("json_extract(value, '$.a', '$.b')", "one path"),
        ("json_extract(value, key)", "is not a path"),
        ("json_extract(lower(value), '$.a')", "takes value or json"),
        ("lower(value) ->> '$.a'", "unexpected -"),
        ("json ->> '$.a' ->> '$.b'", "unexpected -"),
        ("key ->> 'a'", "unexpected -"),
        ("lower(json)", "json is not allowed"),
        ("instr(value, key)", "instr()"),
        ("replace(value, 'a', 'aaaa')", "replace is not allowed"),
        ("date(value)", "date is not allowed"),
        ("lower(lease)", "expression of key or value"),
        ("substr(key, 1, lease)", "lease is not allowed"),
        ("lower(key, 1)", "wrong number of arguments"),
        ("lower(key", "parenthesis in lower()"),
        ("value ->>", "incomplete"),
        ("substr(key, - key)", "minus sign"),
        ("lower(?) || key", "? is not allowed"),
        ("lower(key), lower(value)", "unexpected ,"),
        ("lower(key) COLLATE NOCASE", "unexpected COLLATE"),
        ("lower(key)" + " " * 1000, "1000 characters"),
    ],
)
def test_expressions_that_could_fail_a_put_are_refused(expression: str, reason: str) -> None:
    with pytest.raises(StatementError) as refused:
        indexes.execute_index_statement(keyspace(), f"CREATE INDEX one ON kv ({expression}/**/)")
    assert reason in refused.value.message


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "INSERT INTO kv VALUES(1)",
        "CREATE UNIQUE INDEX one ON kv (lower(key))",
        "CREATE INDEX one ON revisions (lower(key))",
        "CREATE INDEX one ON kv lower(key)",
        "CREATE INDEX 'one' ON kv (lower(key))",
        "CREATE INDEX one ON kv ()",
        "DROP INDEX",
        "DROP INDEX one; DROP INDEX two",
        "DROP TABLE revisions",
    ],
)
def test_other_statements_cannot_change_the_keyspace(sql: str) -> None:
    with pytest.raises(StatementError, match="CREATE INDEX name ON kv"):
        indexes.execute_index_statement(keyspace(), sql)


def test_index_names_are_unique_and_their_number_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    session = keyspace()
    create = f"CREATE INDEX {{}} ON kv ({NODE})"
    indexes.execute_index_statement(session, create.format("i0"))
    with pytest.raises(StatementError, match="already exists"):
        indexes.execute_index_statement(session, create.format("I0"))
    indexes.execute_index_statement(session, create.format("IF NOT EXISTS i0"))
    indexes.execute_index_statement(session, "DROP INDEX IF EXISTS i1")
    with pytest.raises(StatementError, match="no such index: i1"):
        indexes.execute_index_statement(session, "DROP INDEX i1")
    for number in range(1, indexes.MAX_INDEXES):
        indexes.execute_index_statement(session, create.format(f"i{number}"))
    with pytest.raises(StatementError, match="16 indexes"):
        indexes.execute_index_statement(session, create.format("more"))
    indexes.execute_index_statement(session, "DROP INDEX i0")
    monkeypatch.setattr(indexes, "MAX_INDEXABLE_DB_BYTES", 1)
    with pytest.raises(StatementError, match="1 bytes"):
        indexes.execute_index_statement(session, create.format("more"))
    assert len(indexes.load_indexes(session)) == indexes.MAX_INDEXES - 1
