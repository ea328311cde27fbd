"""A part of SQLAlchemy's own suite; ``make alchemy`` runs all of it on real servers."""

from __future__ import annotations

import sys

import pytest

from harness.processes import run


@pytest.mark.extended
def test_the_dialect_complies() -> None:
    # The asyncio dialect is built on the blocking one, so this covers both.
    command = [sys.executable, "-m", "tests.interop.alchemy", "--asyncio", "--part"]
    ended = run(command, timeout_s=400)
    assert ended.returncode == 0, ended.stdout[-5000:]
    assert " passed" in ended.stdout
