"""The temporary files of uploads and backups."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

from dqlite_py.server.api.sql_http.temp_files import MAX_THREADS, TempFileDirectory


def test_requests_that_wait_for_the_disk_share_few_threads_and_leave_no_files(tmp_path: Path) -> None:
    directory, disk_responds, started = TempFileDirectory(str(tmp_path)), threading.Event(), []

    def stalled_job(files) -> None:
        started.append(files.new_path())
        assert disk_responds.wait(60)

    async def request() -> None:
        async with directory.for_request() as files:
            await files.run(stalled_job, files)

    async def scene() -> None:
        threads_before = threading.active_count()
        requests = [asyncio.create_task(request()) for _ in range(100)]
        try:
            while len(started) < MAX_THREADS:
                await asyncio.sleep(0.01)
            for cancelled in requests[::2]:
                cancelled.cancel()
            await asyncio.sleep(0.1)
            assert threading.active_count() - threads_before <= MAX_THREADS
        finally:
            disk_responds.set()
        await asyncio.wait(requests)
        assert [one.result() for one in requests[1::2]] == [None] * 50

    asyncio.run(asyncio.wait_for(scene(), 60))
    assert list(tmp_path.iterdir()) == []
