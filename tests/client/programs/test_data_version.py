"""PRAGMA data_version changes with other connections' commits, and with nothing else."""

from __future__ import annotations

from contextlib import closing

import pytest

import dqlite_py

pytestmark = pytest.mark.process

SPELLINGS = (
    "PRAGMA data_version",
    '/* poll */ pragma "main" . Data_Version ; -- done',
    "SELECT * FROM pragma_data_version",
    "SELECT data_version FROM pragma_data_version()",
)


@pytest.mark.parametrize("isolation_level", [None, "DEFERRED"])
def test_data_version_changes_only_with_commits_by_other_connections(shared_url, isolation_level):
    with (
        closing(dqlite_py.connect(shared_url, isolation_level=isolation_level)) as mine,
        closing(dqlite_py.connect(shared_url)) as other,
    ):

        def version():
            (value,) = {mine.execute(sql).fetchone()[0] for sql in SPELLINGS * 2}
            return value

        first = version()
        mine.executescript("CREATE TABLE t(a UNIQUE); INSERT INTO t VALUES (1)")
        mine.execute("INSERT INTO t VALUES (2)")
        assert version() == first
        mine.commit()
        other.execute("INSERT INTO t VALUES (3)")
        other.rollback()
        assert version() == first
        other.execute("INSERT INTO t VALUES (3)")
        other.commit()
        mine.execute("INSERT INTO t VALUES (4)")  # must not hide the other commit
        second = version()
        mine.commit()
        assert first != second == version()
        assert mine.execute("PRAGMA data_version").description[0][0] == "data_version"
