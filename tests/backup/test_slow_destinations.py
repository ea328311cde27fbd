"""The deadlines around a transfer allow for a destination that is slow, but makes progress."""

from __future__ import annotations

import asyncio
from pathlib import Path

from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.tasks.claims import CLAIM_EXPIRY_S, MarkerObserver
from dqlite_py.server.final_backup import FinalBackup


def test_an_outage_does_not_expire_the_marker_of_a_stopping_server(tmp_path: Path) -> None:
    (marker := tmp_path / ".stopping-1.claim").touch()
    observer, listings = MarkerObserver(), [BackupLister(str(tmp_path)).list()]

    async def observe() -> None:
        for now_s in (100.0, 101.0, 141.0):
            assert await observer.live_markers(listings, now_s) == [str(marker)]
        for second in range(int(CLAIM_EXPIRY_S)):
            await observer.live_markers(listings, 142.0 + second)

    asyncio.run(observe())
    assert not marker.exists()


def test_only_a_final_backup_that_advances_extends_a_stop(tmp_path: Path) -> None:
    final, path, data = FinalBackup(), f"{tmp_path}/file", [bytes(1 << 20)]
    storage.store_bytes(path, data)
    assert not final.take_progress()
    with final.saving():
        storage.store_bytes(path, [b"\n" * 1000])  # the renewal of a claim
        assert not final.take_progress()
        storage.store_bytes(path, data)
        assert (final.take_progress(), final.take_progress()) == (True, False)
        storage.store_bytes(path, data)
    assert not final.take_progress()
