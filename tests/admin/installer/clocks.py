"""A wrong wall clock for the services of one test machine. Linux has no namespace for that clock."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.preload import compile_library
from harness.systemd.machine import UNITS, SystemdMachine
from jepsen.nodes.clock import SOURCE, WallClock

LIBRARIES = (SOURCE, Path(__file__).with_name("go_clock.c"))


@contextmanager
def own_clock(machine: SystemdMachine) -> Iterator[WallClock]:
    """Yield the clock of all services of a machine that boots in the block, and correct it afterwards.

    The times of files, systemd itself, containers and the test's commands keep the true time.
    """
    clock = WallClock(machine.path / "share")
    for source in LIBRARIES:
        shutil.copy(compile_library(source), machine.path / f"share/{source.stem}.so")
    preload = ":".join(f"/usr/local/share/{source.stem}.so" for source in LIBRARIES)
    drop_in = machine.path / UNITS / "service.d/clock.conf"
    drop_in.write_text(f"[Service]\nEnvironment=LD_PRELOAD={preload} JEPSEN_CLOCK_CONTROL=/usr/local/share/clock\n")
    try:
        yield clock
    finally:
        clock.jump(0)
        drop_in.unlink()
