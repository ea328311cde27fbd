"""Fixtures for the tests of replication."""

from __future__ import annotations

import pytest

from tests.kit.simulation.cluster import SMALL_LIMITS


@pytest.fixture
def one_page_per_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make checkpoints write each page separately, so that the power can fail between any two."""
    monkeypatch.setattr("dqlite_py.replica.sqlite.checkpoint._MAX_WRITE_BYTES", SMALL_LIMITS.page_size)
