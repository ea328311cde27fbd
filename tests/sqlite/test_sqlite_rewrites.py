"""The rewrites and limits of a statement do not change its result, compared with plain SQLite."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.user_sql import bounded_functions
from dqlite_py.user_sql.statements import StatementError, StatementRunner

Pair = tuple[apsw.Connection, apsw.Connection]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with closing(apsw.Connection(":memory:")) as ours, closing(apsw.Connection(":memory:")) as model:
        ours.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
        yield ours, model


def run(connection: apsw.Connection, sql: str, parameters: Any = ()) -> Any:
    statements = StatementRunner(connection, is_late=bool, max_result_bytes=1 << 30)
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


@pytest.mark.parametrize("is_large", [False, True], ids=["small", "large"])
@pytest.mark.parametrize("seed", SEEDS)
def test_replaced_functions_equal_sqlites_own(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, seed: int, is_large: bool
) -> None:
    if is_large:  # short values then take the paths of long ones
        monkeypatch.setattr(bounded_functions, "_SMALL_CHARACTERS", 1)
        monkeypatch.setattr(bounded_functions, "_INLINE_PRODUCT", 0)
    random = Random(seed)
    for _ in range(1500):
        name = random.choice(sorted(bounded_functions.FUNCTION_NAMES))
        values = [value(random) for _ in range(3 if name == "replace" else 2)]
        if isinstance(values[0], str | bytes) and random.random() < 0.5:
            values[1] = values[0][random.randint(-3, 1) :][: random.randint(1, 3)]
        call = f"{name}({', '.join('abc'[: len(values)])})"
        source = ", ".join(f"? AS {column}" for column in "abc"[: len(values)])
        assert_same(pair, f"SELECT {call} FROM (SELECT {source})", values)
    replaced = pair[0].execute("SELECT name FROM pragma_function_list WHERE NOT builtin")
    assert {name for (name,) in replaced} >= bounded_functions.FUNCTION_NAMES


def test_calls_with_short_constants_keep_sqlites_own_functions(pair: Pair) -> None:
    sql = """SELECT instr(x, 'b'), replace(x, char(10) || :old, x), trim(x, ' ,'), trim(x),
        unhex(x, '-'), x LIKE '%' || lower(:old) || '%' ESCAPE '\\', json_patch('{}', :patch)
        FROM (SELECT printf('%.*c', 4000000, 'a') AS x)"""
    assert_same(pair, sql, {"old": "b", "patch": '{"a": 1}'})
    replaced = pair[0].execute("SELECT name FROM pragma_function_list WHERE NOT builtin")
    assert bounded_functions.FUNCTION_NAMES.isdisjoint(name for (name,) in replaced)


def test_long_needles_and_patterns_work(pair: Pair) -> None:
    text = "a" * 3000 + "b"
    assert_same(pair, "SELECT ?1 LIKE ?2, ?1 GLOB ?1, instr(?1, ?1)", (text, f"%{text[1:]}"))
    assert_same(pair, "SELECT x LIKE x FROM (SELECT ? AS x)", (text[:1000],))
    needle = "a" * 500_000 + "b"
    found = run(pair[0], "SELECT instr(?, ?), replace(?1, ?2, '')", ("a" * 10**6 + needle, needle))
    assert found.rows == [(10**6 + 1, "a" * 10**6)]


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


def test_replaced_functions_work_in_a_schema(pair: Pair) -> None:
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


def test_errors_of_rewritten_statements_point_into_the_users_text(pair: Pair) -> None:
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
