"""Indexes built by another SQLite version are detected and rebuilt."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import apsw
import pytest

from dqlite_py.replica.sqlite.connections import SQLITE_VERSION
from dqlite_py.sql.engine import reindex
from dqlite_py.sql.engine.authorizer import Authorizer
from tests.kit.older_sqlite import require_older_sqlite, run_on_older
from tests.sql.service.restore.files import WITH_OWN_BUILT_INS, seen_with_own_built_ins, write_with_own_built_ins

TABLE = """CREATE TABLE t(id INTEGER PRIMARY KEY, r REAL, name TEXT, state TEXT, gone DATE, length,
    shown TEXT AS (r || ' m'), kept TEXT AS ('(' || r || ')') STORED)"""
SURE = (
    "ON t(r)",
    "ON t(lower(name), id DESC)",
    "ON t(coalesce(name, 'x1') COLLATE NOCASE)",
    "ON t(id) WHERE gone IS NULL AND state = 'open'",
    "ON t(id) WHERE r > 5",
    "ON t(id) WHERE (state = 'open') AND length IS NOT NULL",
)
DOUBTFUL = (
    "ON t(r || '')",
    "ON t(lower(r))",
    "ON t(length(r))",  # a column has the name of that function
    "ON t(r, abs(id))",
    "ON t(json_extract(name, '$.price'))",
    "ON t(CAST(name AS REAL))",
    "ON t(id) WHERE r = name",
    "ON t(id) WHERE r = '0.1'",
    "ON t(shown)",
    "ON t(kept)",
    "ON t(id) WHERE shown IS NOT NULL",
)
MAKE = """
import sys, apsw
connection = apsw.Connection(sys.argv[1])
for statement in sys.argv[2:]:
    connection.execute(statement)
"""
DELETE = """
import sys, apsw
from dqlite_py.sql.engine import reindex
connection = apsw.Connection(sys.argv[1])
for renews in (False, True):
    if renews:
        reindex.rebuild_stale_indexes(connection)
    try:
        connection.execute("DELETE FROM t WHERE id % 3 = 0")
    except apsw.CorruptError as error:
        print(str(error).split()[-1], end=" ")
print(*(row[0] for row in connection.execute("PRAGMA integrity_check")))
"""
FILL = """INSERT INTO t(r, name) WITH RECURSIVE n(v) AS (SELECT 1 UNION ALL SELECT v + 1 FROM n
    WHERE v < 300) SELECT 0.1 * v, printf('{"price": %.17g}', 0.1 * v) FROM n"""


@pytest.mark.parametrize("index", [*SURE, *DOUBTFUL])
def test_version_dependent_indexes_are_recognized(index: str) -> None:
    session = apsw.Connection(":memory:")
    session.execute(TABLE)
    session.execute(f"CREATE INDEX i {index}")
    assert bool(reindex.version_dependent_indexes(session)) is (index in DOUBTFUL)


def made_by_older(path: Path, *indexes: str) -> apsw.Connection:
    require_older_sqlite()
    made = [f"CREATE INDEX i{number} {index}" for number, index in enumerate(indexes)]
    run_on_older(MAKE, str(path), TABLE, *made, FILL)
    return apsw.Connection(str(path))


def problems(session: apsw.Connection) -> list[str]:
    return [row[0] for row in session.execute("PRAGMA integrity_check")]


def test_an_index_built_by_an_older_version_is_rebuilt(tmp_path: Path) -> None:
    session = made_by_older(tmp_path / "file", *DOUBTFUL)
    stored = session.execute("SELECT kept FROM t").fetchall()
    assert "row 3 missing from index i0" in problems(session)
    assert not reindex.has_current_version_stamp(session)
    assert reindex.rebuild_stale_indexes(session) == []
    assert reindex.has_current_version_stamp(session)
    assert problems(session) == ["ok"]
    assert session.execute("SELECT kept FROM t").fetchall() == stored
    session.execute("UPDATE t SET name = 'null', r = r + 1")
    session.execute("DELETE FROM t WHERE id % 3 = 0")
    assert problems(session) == ["ok"]


def test_an_index_built_by_a_newer_version_is_malformed_until_it_is_rebuilt(tmp_path: Path) -> None:
    require_older_sqlite()
    path = tmp_path / "file"
    session = apsw.Connection(str(path))
    for statement in (TABLE, "CREATE INDEX i0 ON t(r || '')", "CREATE INDEX i1 ON t(lower(r))", FILL):
        session.execute(statement)
    session.close()
    assert run_on_older(DELETE, str(path)) == "malformed ok\n"


def test_an_index_that_cannot_be_rebuilt_is_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    session = made_by_older(tmp_path / "file", "ON t(r || '')", "ON t(kept)", "ON t(lower(name))")
    monkeypatch.setattr(reindex, "MAX_REINDEX_BYTES", 0)
    (dropped,) = reindex.rebuild_stale_indexes(session)
    assert (dropped.index_name, dropped.sql, dropped.is_dropped) == ("i0", "CREATE INDEX i0 ON t(r || '')", True)
    assert problems(session) == ["ok"]


def test_a_unique_index_that_cannot_be_rebuilt_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_older_sqlite()
    run_on_older(MAKE, str(tmp_path / "file"), TABLE, "create /* */ unique index i ON t(r || '')", FILL)
    monkeypatch.setattr(reindex, "MAX_REINDEX_BYTES", 0)
    with closing(apsw.Connection(str(tmp_path / "file"))) as session:
        assert [(one.index_name, one.is_dropped) for one in reindex.rebuild_stale_indexes(session)] == [("i", False)]
        with pytest.raises(apsw.ConstraintError):
            session.execute("INSERT INTO t(r) VALUES (0.5)")


@pytest.mark.parametrize("schema", WITH_OWN_BUILT_INS)
@pytest.mark.parametrize("rows", [6, 150])
def test_a_table_that_a_client_wrote_with_its_own_built_ins_is_unchanged(
    schema: str, rows: int, tmp_path: Path
) -> None:
    path = tmp_path / "file"
    write_with_own_built_ins(path, schema, rows)
    before = seen_with_own_built_ins(path)
    with closing(apsw.Connection(str(path))) as leader:
        assert not any(index.is_dropped for index in reindex.rebuild_stale_indexes(leader))
    assert seen_with_own_built_ins(path) == before


def test_the_version_stamp_exists_while_an_index_needs_it() -> None:
    session = apsw.Connection(":memory:")
    session.execute(TABLE)
    session.execute(f'CREATE TABLE "{reindex.VERSION_STAMP_PREFIX}3.1.0"(x)')
    for statement, stamped in (
        ("CREATE INDEX i ON t(name)", False),
        ("CREATE INDEX j ON t(r || '')", True),
        ("DROP INDEX j", False),
    ):
        session.execute(statement)
        reindex.write_version_stamp(session)
        names = [name for (name,) in session.execute("SELECT name FROM sqlite_schema")]
        assert (reindex.VERSION_STAMP_PREFIX + SQLITE_VERSION in names) is stamped
        assert f"{reindex.VERSION_STAMP_PREFIX}3.1.0" not in names


def test_a_query_needs_the_leader_if_it_uses_an_index_of_another_version() -> None:
    session = apsw.Connection(":memory:")
    session.execute(TABLE)
    session.execute("CREATE INDEX i ON t(r || '')")
    schema = reindex.SchemaCache(Authorizer.for_connection(session).hasher)
    uses, spares = "SELECT id FROM t WHERE r || '' = ?", "SELECT id FROM t WHERE r = ?"
    schema.refresh(session)
    assert schema.uses_other_version_index(session, uses, ("0.3",))
    assert not schema.uses_other_version_index(session, spares, (0.3,))
    assert not schema.uses_other_version_index(session, "SELECT nonsense FROM t", ())
    reindex.write_version_stamp(session)
    schema.refresh(session)
    assert not schema.uses_other_version_index(session, uses, ("0.3",))


def test_indexes_that_need_a_clients_function_are_left_alone(tmp_path: Path) -> None:
    with closing(apsw.Connection(str(tmp_path / "db"))) as owner:
        owner.create_scalar_function("own", str, 1, deterministic=True)
        owner.execute(
            """CREATE TABLE stored(a, b AS (own(a)) STORED); CREATE INDEX by_column ON stored(b);
            CREATE TABLE plain(a); CREATE INDEX by_expression ON plain(own(a));
            INSERT INTO stored VALUES (1); INSERT INTO plain VALUES (1)"""
        )
        with closing(apsw.Connection(str(tmp_path / "db"))) as leader:
            assert reindex.rebuild_stale_indexes(leader) == []
        assert owner.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_an_index_is_examined_again_when_its_table_is_redefined() -> None:
    session = apsw.Connection(":memory:")
    for column, count in (("b", 0), ("b AS (a || '')", 1), ("b", 0)):
        session.execute(f"DROP TABLE IF EXISTS t; CREATE TABLE t(a, {column}); CREATE INDEX i ON t(b)")
        assert len(reindex.version_dependent_indexes(session)) == count
    session.close()
