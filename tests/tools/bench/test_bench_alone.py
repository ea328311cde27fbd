"""The SQLite-only benchmark covers all keys and their complete history."""

from __future__ import annotations

import apsw
import pytest

from bench import alone


def test_listing_and_hashing_read_every_row(capsys: pytest.CaptureFixture[str]) -> None:
    connection = apsw.Connection(":memory:")
    alone.fill(connection, 700)
    assert sum(alone.list_in_batches(connection)) == 700
    assert sum(alone.hash_in_batches(connection)) == 1400
    alone.main(100)
    assert "found and encoded" in capsys.readouterr().out
