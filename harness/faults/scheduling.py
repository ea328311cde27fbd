"""Processes that get little or no CPU time.

``pids`` returns the current processes of a server. It is polled, so that a restart does not end the fault.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from harness.cgroups import CpuCgroup
from harness.faults.injection import NotInjected, sustained
from harness.ledger import ResourceLedger, start_time

STARVED_CORES: Final = 0.01
STARVED_PERIOD_US: Final = 500_000  # long waits, as on a machine that is out of memory
ENDED: Final = (ProcessLookupError, FileNotFoundError)

Pids = Callable[[], Iterable[int]]


def is_stopped(pid: int) -> bool:
    """Return whether a signal has stopped a process."""
    with suppress(*ENDED):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
    return False


@contextmanager
def frozen(pids: Pids) -> Iterator[None]:
    """Stop processes with SIGSTOP. Raises NotInjected on exit if none has stopped."""
    start_times: dict[int, int | None] = {}
    stopped: set[int] = set()

    def stop() -> None:
        for pid in pids():
            start_times[pid] = start_time(pid)
            with suppress(*ENDED):
                os.kill(pid, signal.SIGSTOP)
        stopped.update(filter(is_stopped, start_times))

    try:
        with sustained(stop):
            yield
        if not (stopped or any(map(is_stopped, start_times))):
            raise NotInjected("no process was stopped during the fault")
    finally:
        for pid, started in start_times.items():
            if start_time(pid) == started:
                with suppress(*ENDED):
                    os.kill(pid, signal.SIGCONT)


@contextmanager
def starved(pids: Pids, cores: float = STARVED_CORES) -> Iterator[CpuCgroup]:
    """Limit processes to ``cores`` of CPU time. Raises NoCgroup, and NotInjected on exit if they needed less."""
    with closing(ResourceLedger.claim()) as ledger:
        group = CpuCgroup(f"starved-{os.getpid()}-{ledger.slot}", cores, ledger, STARVED_PERIOD_US)
        origins: dict[int, Path] = {}

        def confine() -> None:
            for pid in {*pids()} - group.pids():
                with suppress(*ENDED):
                    origins.setdefault(pid, group.current_cgroup_of(pid))
                    (group.path / "cgroup.procs").write_text(str(pid))

        try:
            with sustained(confine):
                yield group
            if not group.throttled_periods():
                raise NotInjected(f"no process reached the limit of {cores} cores")
        finally:
            for pid in group.pids():
                origin = origins.get(pid) or next(iter(origins.values()))  # a child has no origin of its own
                with suppress(*ENDED):
                    (origin / "cgroup.procs").write_text(str(pid))
