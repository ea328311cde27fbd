"""The driver's response to a restore whose commit is not acknowledged, or whose file is empty."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

import dqlite_py
from dqlite_py.sql.session.restore import MAX_ATTEMPTS
from tests.kit.fakes.sql import FakeSql
from tests.sql.service.restore.files import create_database_file


@pytest.mark.parametrize("lost_responses", [MAX_ATTEMPTS - 1, MAX_ATTEMPTS])
def test_a_restore_is_repeated_and_then_reported_as_unknown(lost_responses: int, tmp_path: Path) -> None:
    path = tmp_path / "file.db"
    create_database_file(path, "CREATE TABLE t(a); INSERT INTO t VALUES (1)")
    with FakeSql() as service, closing(dqlite_py.connect(service.url())) as connection:
        for _ in range(lost_responses):
            service.fail_next("Restore", done=True)
        if lost_responses < MAX_ATTEMPTS:
            connection.restore(path)
        else:
            with pytest.raises(dqlite_py.client.OutcomeUnknown):
                connection.restore(path)
        assert service.calls.count("Restore") == MAX_ATTEMPTS
        assert connection.execute("SELECT a FROM t").fetchall() == [(1,)]


def test_an_empty_file_does_not_replace_tables(tmp_path: Path) -> None:
    (path := tmp_path / "file.db").touch()
    with FakeSql() as service, closing(dqlite_py.connect(service.url())) as connection:
        connection.restore(path)
        connection.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (1)")
        with pytest.raises(dqlite_py.client.DatabaseError, match=r"file\.db is empty"):
            connection.restore(path)
        assert not connection.in_transaction
        assert connection.execute("SELECT a FROM t").fetchall() == [(1,)]
