"""The analysis of generated spellings must agree with what SQLite does with them."""

from __future__ import annotations

import random
from collections import Counter

import apsw
import apsw.ext
import pytest

from dqlite_py.lib.sqltext import DML_VERBS, TransactionControl, analyze, fold_case

SPELLINGS = 3000
GAPS = (" ", " ", " ", " ", "\n", "\t\r\f", " \v", "/**/", "/* ; ' */", "-- ;\n", " \ufeff", "", "\xa0", "\v")
ENDINGS = ("", "", "", ";", " ; ;", "; -- x", " /* open", "; SELECT 1", " x", ";\xa0")
NAMES = (
    "a",
    "A$1",
    "é",
    "1a",
    "$a",
    '"a ""b"',
    "'a''b'",
    "`a``b`",
    "[a b]",
    '""',
    '"open',
    "ſavepoint",
    "a.b",
    "x'00'",
)
VALUES = (
    "0", "1", "2", "257", "+1", "-1", "+ 1", "0x1", "0X101", "0x", "-0x1", "1.5", "0.9", ".5", "1e3", "1e", "1_0", "01",
    "00000000000001", "2147483647", "2147483648", "4294967297", "0x7fffffff", "0x80000001", "0x100000001", "on", "ON",
    "off", "yes", "No", "true", "FALSE", "full", "extra", "delete", "default", "null", "'1x'", "' 1'", "'+1'", '"on"',
    "[yes]", "`true`", "''", "'٣'", "?", "(1)", "1 1", "- on",
)  # fmt: skip


def spell(rng: random.Random, words: list[str]) -> str:
    """Join words with random gaps and letter cases, sometimes after one word is dropped or repeated."""
    if rng.random() < 0.15:
        at = rng.randrange(len(words))
        words = words[:at] + rng.choice([[], [words[at]] * 2]) + words[at + 1 :]
    cased = (rng.choice([word, word.upper(), word.title()]) if word.isascii() else word for word in words)
    text = "".join(rng.choice(GAPS if rng.random() < 0.3 else " ") + word for word in cased)
    return rng.choice(["", "", ";", "\ufeff"]) + text + rng.choice(ENDINGS)


def compile_alone(connection: apsw.Connection, sql: str) -> list[tuple] | None:
    """Return the authorizer's calls if ``sql`` is exactly one valid statement, else None."""
    calls: list[tuple] = []
    connection.authorizer = lambda *arguments: calls.append(arguments) or apsw.SQLITE_OK
    compiled = 0
    try:
        while sql:
            details = apsw.ext.query_info(connection, sql)
            compiled, sql = compiled + details.has_vdbe, details.query_remaining
    except apsw.SQLError:
        return None
    return calls if compiled == 1 else None


@pytest.fixture(params=range(3))
def rng(request) -> random.Random:
    print("seed", request.param)
    return random.Random(request.param)


def test_transaction_control_is_what_sqlite_compiles(rng):
    connection, seen = apsw.Connection(""), Counter()
    operations = {"BEGIN": "SAVEPOINT", "RELEASE": "RELEASE", "ROLLBACK": "ROLLBACK TO"}
    for _ in range(SPELLINGS):
        name = rng.choice(rng.choice([NAMES, sorted(apsw.keywords)]))
        clause = rng.choice([[], ["transaction"], ["transaction", rng.choice([name, "t"])]])
        mode, keyword = rng.choice([[], ["deferred"], ["immediate"], ["exclusive"]]), rng.choice([[], ["savepoint"]])
        forms = (
            ["begin", *mode, *clause],
            [rng.choice(["commit", "end", "rollback"]), *clause],
            ["savepoint", name],
            ["release", *keyword, name],
            ["rollback", *clause, "to", *keyword, name],
        )
        sql = spell(rng, rng.choice(forms))
        expected = None
        for operation, first, second, *_ in compile_alone(connection, sql) or ():
            if operation == apsw.SQLITE_SAVEPOINT:
                expected = TransactionControl(operations[first], second)
            elif operation == apsw.SQLITE_TRANSACTION:
                expected = TransactionControl(first, takes_write_lock=first == "BEGIN" and takes_lock(sql))
        assert analyze(sql).control == expected, sql
        assert expected is None or analyze(sql).verb == expected.verb, sql
        seen[expected and expected.verb] += 1
    assert len(seen) == 7
    assert min(seen.values()) > 50


def takes_lock(begin: str) -> bool:
    connection = apsw.Connection(":memory:")
    connection.execute(begin)
    return connection.txn_state() == apsw.SQLITE_TXN_WRITE


def test_pragmas_are_what_sqlite_compiles_and_stores(rng):
    connection, seen = apsw.Connection(""), Counter()
    for _ in range(SPELLINGS):
        name, value = rng.choice(["foreign_keys", "busy_timeout"]), rng.choice(VALUES)
        schema = rng.choice([[], [], ["main", "."], ['"main"', "."], ["temp", "."]])
        argument = rng.choice([[], ["=", value], ["=", value], ["==", value], ["(", value, ")"]])
        sql = spell(rng, ["pragma", *schema, rng.choice(["{}", "{}", '"{}"', "[{}]", "'{}'"]).format(name), *argument])
        # Versions of SQLite differ in whether a busy timeout that is no number means 0, or is ignored.
        connection.execute(f"PRAGMA busy_timeout = 0; PRAGMA foreign_keys = {rng.choice([0, 1])}", can_cache=False)
        pragma, calls = analyze(sql).pragma, compile_alone(connection, sql)
        if calls is None:
            assert pragma is None or pragma.schema not in {None, "main", "temp"}, sql
            seen["refused"] += 1
            continue
        ((_, first, second, database, _),) = calls
        assert pragma == (database, fold_case(first), second), sql
        if second is not None and pragma.name == name:
            connection.execute(sql).fetchall()
            expected = pragma.is_on if name == "foreign_keys" else max(0, pragma.integer)
            assert connection.pragma(name) == expected, sql
            seen[name, bool(expected)] += 1
    assert len(seen) == 5
    assert min(seen.values()) > 50


def test_the_verb_after_common_table_expressions_is_what_sqlite_compiles(rng):
    connection, seen = apsw.Connection(""), Counter()
    connection.execute("CREATE TABLE t (a)")
    verbs = {apsw.SQLITE_INSERT: "INSERT", apsw.SQLITE_UPDATE: "UPDATE", apsw.SQLITE_DELETE: "DELETE"}
    bodies = ("SELECT ((1)), ')' /* ) */", "VALUES (abs(abs(1)), 2)", 'SELECT 1 AS ")", (SELECT 2 -- (\n)')
    mains = (
        "SELECT (1)",
        "VALUES (1)",
        "INSERT INTO t VALUES (1)",
        "REPLACE INTO t (a) SELECT 1",
        "UPDATE t SET a = (1)",
    )
    for _ in range(SPELLINGS // 3):
        words = ["with", *rng.choice([[], ["recursive"]])]
        for name in rng.sample(["c", "replace", "explain", '"delete"', "[)]"], rng.randint(1, 3)):
            columns, hint = rng.choice([[], ["(x, y)"]]), rng.choice([[], ["materialized"], ["not", "materialized"]])
            words += [name, *columns, "as", *hint, f"({rng.choice(bodies)})", ","]
        sql = spell(rng, [*words[:-1], rng.choice([*mains, "DELETE FROM t"])])
        if (calls := compile_alone(connection, sql)) is not None:
            expected = next((verbs[call[0]] for call in calls if call[0] in verbs), None)
            verb = analyze(sql).verb
            assert (verb.replace("REPLACE", "INSERT") if verb in DML_VERBS else None) == expected, sql
            assert analyze(sql).is_query == (expected is None), sql
            assert analyze(sql).is_single, sql
            seen[expected] += 1
    assert len(seen) == 4


def test_parameters_are_numbered_and_named_as_by_sqlite(rng):
    connection, compared = apsw.Connection(""), 0
    terms = (
        "?", "?1", "?3", "?03", ":a", "@a", "$a", ":é$", "$a::b", "$a(;')", "#a", "':b'", "1 AS a$b", '1 AS "?"',
        "1 /* :c */", "1 -- ?\n", "x'3f'", "'it''s ?'", "1 AS [?]", "1 AS `@d`", "1-1/1",
    )  # fmt: skip
    for _ in range(SPELLINGS // 3):
        sql = "SELECT " + rng.choice([",", ", ", "\n,"]).join(rng.choices(terms, k=rng.randint(1, 6)))
        expected = apsw.ext.query_info(connection, sql).bindings_names
        assert tuple(name and name[1:] for name in analyze(sql).parameters.in_order()) == expected, sql
        assert set(analyze(sql).parameter_keys) >= set(expected) - {None}, sql
        compared += len(expected)
    assert compared > 1000
