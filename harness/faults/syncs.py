"""Slow and stalled disks: slow_sync.c holds back a program's syncs, while reads and buffered writes continue."""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final

from harness.faults.injection import NotInjected
from harness.preload import compile_program

STALL_S: Final = 86_400.0
# The layout of `struct control` in slow_sync.c.
DELAY_US, DELAYED_CALLS = range(2)
CONTROL_BYTES: Final = 16


def slow_sync_program() -> str:
    """Return the path of the compiled slow_sync.c. Raises NoCompiler."""
    return str(compile_program(Path(__file__).with_name("slow_sync.c")))


class SyncDelay:
    """Controls the syncs of the programs that run under ``launcher``, and of their descendants.

    It creates ``control_file``, which must not be on a disk that gets other faults. Raises NoCompiler.
    """

    def __init__(self, control_file: Path) -> None:
        self._control_file = control_file
        self.launcher = [slow_sync_program(), str(control_file.absolute())]
        control_file.write_bytes(bytes(CONTROL_BYTES))

    @contextmanager
    def slow(self, delay_s: float) -> Iterator[None]:
        """Delay each sync, at most until the block ends. Raises NotInjected on exit if there was no sync."""
        with self._control() as control:
            control[DELAYED_CALLS] = 0
            control[DELAY_US] = round(delay_s * 1e6)
            try:
                yield
            finally:
                control[DELAY_US] = 0
        if not self.delayed_calls():
            raise NotInjected(f"no program under {self._control_file} synced during the fault")

    def stalled(self) -> AbstractContextManager[None]:
        """Hold back every sync until the block ends. Raises NotInjected on exit if there was no sync."""
        return self.slow(STALL_S)

    def delayed_calls(self) -> int:
        """Return the number of syncs that began during the latest fault."""
        with self._control() as control:
            return control[DELAYED_CALLS]

    @contextmanager
    def _control(self) -> Iterator[memoryview]:
        with (
            self._control_file.open("r+b") as file,
            mmap.mmap(file.fileno(), CONTROL_BYTES) as shared,
            memoryview(shared).cast("Q") as fields,
        ):
            yield fields
