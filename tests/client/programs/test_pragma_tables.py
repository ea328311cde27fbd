"""The table of a pragma shows the connection's own setting, or fails."""

from __future__ import annotations

from contextlib import closing

import pytest

import dqlite_py

pytestmark = pytest.mark.process


@pytest.mark.parametrize("name", ["busy_timeout", "defer_foreign_keys", "query_only"])
@pytest.mark.parametrize("begin", ["SELECT 1", "BEGIN", "BEGIN IMMEDIATE"])
def test_a_table_never_shows_the_setting_of_the_server(shared_url, begin, name):
    with closing(dqlite_py.connect(shared_url, autocommit=True)) as connection:
        connection.execute(begin)
        connection.execute(f"PRAGMA {name} = 1")
        query = f"SELECT * FROM Pragma_{name}"
        if begin != "SELECT 1" and name == "defer_foreign_keys":  # the transaction is on the leader
            assert connection.execute(query).fetchall() == [(1,)]
        else:
            with pytest.raises(dqlite_py.OperationalError, match=f"execute PRAGMA {name} instead"):
                connection.execute(query)
        assert connection.execute(f"PRAGMA {name}").fetchall() == [(1,)]
