"""The limits of a statement do not change its result, compared with plain SQLite."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.replica.sqlite.statement_errors import StatementError
from tests.kit.collecting_runner import CollectingRunner

Pair = tuple[apsw.Connection, apsw.Connection]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with closing(apsw.Connection(":memory:")) as ours, closing(apsw.Connection(":memory:")) as model:
        ours.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
        yield ours, model


def run(connection: apsw.Connection, sql: str, parameters: Any = ()) -> Any:
    statements = CollectingRunner(connection, is_late=bool)
    return statements.run(sql, [parameters])


def assert_same(pair: Pair, sql: str, parameters: Any = ()) -> None:
    ours, model = pair
    names: list[str] = []

    def describe(cursor: apsw.Cursor, *_: Any) -> bool:
        names[:] = [column[0] for column in cursor.description]
        return True

    cursor = model.cursor()
    cursor.exec_trace = describe
    try:
        rows = cursor.execute(sql, parameters).fetchall()
    except (apsw.Error, UnicodeError):
        with pytest.raises(StatementError):
            run(ours, sql, parameters)
        return
    result = run(ours, sql, parameters)
    assert repr(result.rows) == repr(rows), (sql, parameters)
    assert [name for name, _ in result.columns] == names


def value(random: Random) -> Any:
    text = "".join(random.choices("ab 1.F\0é\U0001f600", k=random.choice((0, 1, 1, 2, 5, 12))))
    number = random.choice((1, 11, -1, 1.0, 1.1, 0.1 + 0.2, 1e100))
    return random.choice((text, text, text, text, text.encode(), random.randbytes(2), number, None))


def test_long_needles_and_patterns_work(pair: Pair) -> None:
    text = "a" * 3000 + "b"
    assert_same(pair, "SELECT ?1 LIKE ?2, ?1 GLOB ?1, instr(?1, ?1)", (text, f"%{text[1:]}"))
    assert_same(pair, "SELECT x LIKE x FROM (SELECT ? AS x)", (text[:1000],))


def test_a_computed_patch_does_not_limit_the_other_values_of_its_statement(pair: Pair) -> None:
    sql = "SELECT length(printf('%s %s', ?1, ?1)), json_patch(x, x) FROM (SELECT '{}' AS x)"
    assert_same(pair, sql, ("a" * 200_000,))


def test_a_text_beyond_the_length_limit_is_an_error_and_not_null(pair: Pair) -> None:
    with pytest.raises(StatementError, match="too big"):
        run(pair[0], "SELECT printf('%.*c', 60000000, 'a') IS NULL")


def test_functions_take_text_that_is_not_valid_utf8(pair: Pair) -> None:
    assert_same(pair, "SELECT instr(x, x), hex(trim(x || 'a', x)) FROM (SELECT CAST(x'ff41' AS TEXT) AS x)")


def test_functions_may_be_named_like_those_of_fts5(pair: Pair) -> None:
    for connection in pair:
        connection.create_scalar_function("highlight", str.replace)
        connection.create_scalar_function("snippet", lambda text, length: text[:length])
    assert_same(pair, "SELECT highlight(x, 'ell', 'ELL'), snippet(x, 2) FROM (SELECT 'hello' AS x)")


def test_columns_and_tables_may_be_named_like_the_functions(pair: Pair) -> None:
    for sql in (
        "CREATE TABLE match(id, match TEXT, glob INT, like, snippet, big)",
        "CREATE TABLE highlight(id, note)",
        "INSERT INTO highlight(id, note) VALUES(1, 2)",
        "INSERT INTO match(id, match, big) VALUES(1, 'a', zeroblob(5000000))",
        "UPDATE match SET match = 'b' WHERE match IS NOT NULL",
        "SELECT length(big || ''), match FROM match m WHERE m.match IN ('b') ORDER BY match DESC",
        ("WITH snippet(a, b) AS (SELECT 1, 2), highlight(c, d) AS (SELECT 3, 4) SELECT * FROM snippet, highlight"),
    ):
        assert_same(pair, sql)


def test_calls_with_computed_arguments_work_in_a_schema(pair: Pair) -> None:
    for sql in (
        "CREATE TABLE t(a, b CHECK(instr(a, b) > 0), c AS (replace(a, b, '-')) STORED)",
        "CREATE INDEX i ON t(trim(a, b)) WHERE ltrim(a, b) <> ''",
        "INSERT INTO t VALUES('xabx', 'x'), ('yy', 'y')",
        "INSERT INTO t VALUES('a', 'b')",
        "SELECT * FROM t INDEXED BY i WHERE trim(a, b) = 'ab' AND ltrim(a, b) <> ''",
        "PRAGMA integrity_check",
    ):
        assert_same(pair, sql)


@pytest.mark.parametrize("seed", SEEDS)
def test_many_named_parameters_give_the_same_rows_and_names(pair: Pair, seed: int) -> None:
    random = Random(seed)
    for _ in range(3):
        names = [f"{random.choice(':@$')}{random.choice('pé_1')}{n}" for n in range(500)]
        if random.random() < 0.3:
            names = [f"?{n}" for n in range(1, 501)]
        uses = random.sample(names, 500) + random.choices(names, k=random.choice((0, 700)))
        shapes = ("{}", "{} /* :no */", "({}||':no')", '{}+1 AS "a:no"', "-{}--:no\n")
        columns = ", ".join(random.choice(shapes).format(name) for name in uses)
        sql = random.choice(("SELECT {}", "SELECT 1, {} UNION ALL SELECT 1, {}")).replace("{}", columns)
        by_name = {name[1:]: value(random) for name in names}
        assert_same(pair, sql, by_name)
        assert_same(pair, sql, list(by_name.values()))
        assert_same(pair, sql, list(by_name.values())[1:])
        assert_same(pair, f"CREATE TABLE t{seed}_{_} AS SELECT {columns}", by_name)
        assert_same(pair, f"SELECT * FROM t{seed}_{_}")


def test_errors_of_statements_with_many_names_point_into_the_users_text(pair: Pair) -> None:
    values = {f"p{number}": number for number in range(300)}
    sql = f"SELECT 1 IN ({', '.join(':' + name for name in values)}), missing"
    with pytest.raises(StatementError, match="no such column: missing") as refused:
        run(pair[0], sql, values)
    assert refused.value.offset == sql.index("missing")
    del values["p7"]
    with pytest.raises(StatementError, match=":p7"):
        run(pair[0], sql, values)


def test_more_uses_of_names_than_sqlite_has_parameters(pair: Pair) -> None:
    values = {f"p{number}": number for number in range(2000)}
    listed = ", ".join([f":{name}" for name in values] * 20)
    assert run(pair[0], f"SELECT 1999 IN ({listed}) AS found", values).rows == [(1,)]


def test_snippets_keep_their_text_and_their_column_names(pair: Pair) -> None:
    for sql in (
        "CREATE VIRTUAL TABLE new USING fts5(a)",
        "CREATE VIRTUAL TABLE old USING fts4(a)",
        "INSERT INTO new VALUES('one two. Three two one')",
        "INSERT INTO old SELECT a FROM new",
        (
            "SELECT snippet(new, 0, '[', ')', '...', (2)), upper(HIGHLIGHT(n.new, 0, '<', '>')) "
            "FROM new('two') n ORDER BY rank"
        ),
        "SELECT[snippet](\"new\", 0, '', '', '', 2)FROM new('two')",
        "SELECT snippet(old, '[', ']'), snippet(old) FROM old WHERE a MATCH 'two'",
    ):
        assert_same(pair, sql)
