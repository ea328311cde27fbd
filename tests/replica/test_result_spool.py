"""The temporary file of a query that outlives its client."""

from __future__ import annotations

import pytest

from dqlite_py.errors import ReadInterrupted
from dqlite_py.replica.storage.spool import ResultSpool
from dqlite_py.system.disk import OsDisk


def test_a_spool_that_is_closed_before_its_first_chunk_leaves_no_file(tmp_path):
    spool = ResultSpool(OsDisk(), str(tmp_path / "rows"), files=None, spawn=None)
    spool.close()
    with pytest.raises(ReadInterrupted):
        spool.append(b"rows")
    assert not list(tmp_path.iterdir())
