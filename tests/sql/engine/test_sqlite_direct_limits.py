"""A query on the application's own thread has a time limit, like one on a member's thread."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path

import pytest

from dqlite_py.errors import ReadInterrupted
from dqlite_py.replica.sqlite import readers
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.sql.engine.direct_query import run_direct_query

ENDLESS = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT count(*) FROM n"


class RealClock:
    def cpu_s(self) -> float:
        return 0.0

    def now_s(self) -> float:
        return time.monotonic()

    def wall_s(self) -> float:
        return time.time()


def test_an_endless_query_falls_back_to_the_member_which_refuses_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readers, "MAX_SINGLE_STATEMENT_S", 0.1)
    path = tmp_path / "one.sqlite"
    path.write_bytes(Database.create_empty_image(4096))
    database = Database(str(path), page_size=4096, clock=RealClock())
    database.open_sql(readers=1)
    with pytest.raises(ReadInterrupted):
        database.run_single_statement_read(partial(run_direct_query, sql=ENDLESS, parameters=()))
    found = database.run_single_statement_read(partial(run_direct_query, sql="SELECT 1", parameters=()))
    assert found is not None
    assert found.rows == [(1,)]
    database.close()
