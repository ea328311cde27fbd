"""A server in which, after SIGRTMIN, an endless statement fills and frees SQLite's heap at random."""

from __future__ import annotations

import signal
import sys
import threading
import time
from random import Random

import apsw

from dqlite_py.cli.main import main
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR

FREE_BYTES = (0, 0, 1 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 30, 1 << 30)


def vary_free_memory(random: Random) -> None:
    STATEMENT_SUPERVISOR.supervise(apsw.Connection(":memory:"), None)
    while True:
        STATEMENT_SUPERVISOR._hard_limit_bytes = apsw.memory_used() + random.choice(FREE_BYTES)
        STATEMENT_SUPERVISOR.apply_hard_heap_limit()
        time.sleep(random.choice((0.001, 0.01, 0.1)))


if __name__ == "__main__":
    thread = threading.Thread(target=vary_free_memory, args=(Random(sys.argv[1]),), daemon=True)
    signal.signal(signal.SIGRTMIN, lambda *_: thread.start())
    sys.exit(main(sys.argv[2:]))
