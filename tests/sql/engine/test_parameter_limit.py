"""The manual and the SQL lexer state the limit on parameters that the server's SQLite has."""

from __future__ import annotations

import json
from contextlib import closing

import apsw
import pytest

from dqlite_py.lib.sqltext.parameters import MAX_VARIABLES
from dqlite_py.replica.sqlite.statement_errors import StatementError
from harness import REPOSITORY
from tests.kit.collecting_runner import CollectingRunner


def test_the_documented_limit_and_its_remedy_hold() -> None:
    manual, remedy = (REPOSITORY / "docs/limits.md").read_text(), "IN (SELECT value FROM json_each(?))"
    assert f"{MAX_VARIABLES:,}" in manual
    assert remedy in manual
    with closing(apsw.Connection(":memory:")) as connection:
        runner = CollectingRunner(connection, is_late=lambda: False)
        sql, values = f"SELECT 1 IN ({','.join('?' * MAX_VARIABLES)})", tuple(range(MAX_VARIABLES))
        assert runner.run(sql, [values]).rows == [(1,)]
        with pytest.raises(StatementError, match="too many SQL variables"):
            runner.run(f"{sql}, ?", [(*values, 0)])
        assert runner.run(f"SELECT 39999 {remedy}", [(json.dumps(list(range(40_000))),)]).rows == [(1,)]
