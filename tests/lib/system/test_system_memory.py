"""Freed memory is returned to the system."""

from __future__ import annotations

import asyncio
import gc
import platform
import subprocess
import sys
import weakref

from dqlite_py.lib.system import memory
from tests.kit.requirements import requires, unavailable
from tests.kit.simulation.loop import run_virtual

BLOCKS = """
from pathlib import Path
from dqlite_py.lib.system import memory

def resident_mb():
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 / 1e6

memory.configure_malloc()
blocks = [bytes(50_000) for _ in range(1_000)]
before = resident_mb()
del blocks[:-1]  # the last one is at the end of the heap
held = resident_mb()
memory.trim_heap()
print(before - held, held - resident_mb())
"""


def test_a_live_block_does_not_retain_the_free_ones_below_it() -> None:
    if platform.libc_ver()[0] != "glibc":
        requires(unavailable("glibc", "other C libraries return freed memory by themselves"))
    command = [sys.executable, "-c", BLOCKS]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    by_itself, returned = map(float, output.split())
    assert by_itself < 10
    assert returned > 40


def test_a_cycle_of_old_objects_is_freed_although_nothing_is_allocated() -> None:
    class Connection:
        pass

    async def main() -> None:
        connection = Connection()
        connection.error, probe = connection, weakref.ref(connection)
        gc.collect(1)  # moves it to the oldest generation
        del connection
        collecting = asyncio.ensure_future(memory.collect_garbage_periodically())
        await asyncio.sleep(memory.COLLECTION_INTERVAL_S - 1)
        assert probe() is not None
        await asyncio.sleep(2)
        assert probe() is None
        collecting.cancel()

    gc.disable()
    try:
        run_virtual(main)
    finally:
        gc.enable()
