"""A failure in a backup thread becomes a refusal that an operator can read."""

from __future__ import annotations

import asyncio
import errno

import pytest

from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.backup.storage.threads import run_in_backup_thread


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (OSError(errno.ESTALE, "Stale file handle"), "Stale file handle"),
        (ValueError("bad region"), "bad region"),
        (ValueError(), "unexpected error"),
    ],
)
def test_the_reason_names_the_cause_without_the_exception_class(error: Exception, cause: str) -> None:
    def fail(_tick: object) -> None:
        raise error

    with pytest.raises(SnapshotRefused) as raised:
        asyncio.run(run_in_backup_thread(fail))
    assert raised.value.reason.endswith(f": {cause}")
    assert type(error).__name__ not in raised.value.reason
    assert raised.value.__cause__ is error
