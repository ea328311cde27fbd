"""A large database is loaded, migrated and read back with bounded memory."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.large import measure

pytestmark = pytest.mark.process


@pytest.mark.parametrize(("size_mb", "most_mb"), [(60, 200), pytest.param(500, 300, marks=pytest.mark.long)])
def test_memory_use_does_not_grow_with_the_database(tmp_path: Path, size_mb: int, most_mb: int) -> None:
    steps = measure(size_mb << 20, print, tmp_path)
    assert {step["error"] for step in steps} == {""}
    assert max(peak for step in steps for peak in step["peak_mb"]) < most_mb
    assert steps[-2]["rows"] == steps[0]["rows"] > 0
