"""The process of a witness: a member that votes, but stores no databases and serves no clients.

``dqlite-py server --witness`` joins the cluster, and then replaces itself with this program. The
program reads its settings, which ``cli.process`` has validated, from a file descriptor.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import signal
import sys
from collections.abc import Mapping
from typing import Any, NoReturn

from dqlite_py.errors import DqliteError
from dqlite_py.lib.config import ServerConfig, load
from dqlite_py.lib.system import memory
from dqlite_py.lib.system.memory_file import memory_file
from dqlite_py.lib.system.notify import SystemdNotifier
from dqlite_py.server.failures import log_task_failure, report_failure
from dqlite_py.server.logs import reopen_logs, set_up_logging
from dqlite_py.server.witness import run_witness

log = logging.getLogger(__name__)

NOTIFY_INTERVAL_S = 5.0  # or half of systemd's watchdog timeout, if that is less


def exec_witness(flags: Mapping[str, Any], file: Mapping[str, Any]) -> NoReturn:
    """Replace this process (``execve``) with the program of a witness, a member that only votes.

    The settings may contain a secret, so they are passed in an in-memory file and not as arguments.
    """
    settings = memory_file(json.dumps([dict(flags), dict(file)], default=str).encode())
    os.set_inheritable(settings.fileno(), True)
    # Keep the working directory off sys.path, unless this program was found through it.
    where = [] if sys.path[0] == os.getcwd() else ["-P"]
    # The column numbers for tracebacks would take 0.3 MB.
    command = [sys.executable, *where, "-Xno_debug_ranges", "-m", __name__, str(settings.fileno())]
    os.execve(sys.executable, command, os.environ | {"MALLOC_ARENA_MAX": "1"})  # noqa: S606


async def _run(config: ServerConfig) -> int:
    stop, is_ready, manager = asyncio.Event(), asyncio.Event(), SystemdNotifier(os.environ)

    def notify_systemd() -> None:
        state = {"READY": 1} if is_ready.is_set() else {"EXTEND_TIMEOUT_USEC": 60_000_000}
        manager.notify(**state, STATUS="witness", WATCHDOG=1)

    async def report() -> None:
        while manager.is_enabled:
            notify_systemd()
            await asyncio.sleep(min(manager.watchdog_timeout_s / 2, NOTIFY_INTERVAL_S))

    def ready() -> None:
        is_ready.set()
        notify_systemd()
        gc.collect()
        gc.freeze()
        memory.trim_heap()

    def on_stop_signal(number: signal.Signals) -> None:
        log.info("received signal; shutting down", extra={"signal": number.name})
        stop.set()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_stop_signal, number)
    loop.add_signal_handler(signal.SIGHUP, reopen_logs)
    tasks = [asyncio.ensure_future(one) for one in (report(), memory.trim_heap_periodically())]
    for task in tasks:
        task.add_done_callback(log_task_failure)
    try:
        return await run_witness(config, stop, ready)
    finally:
        for task in tasks:
            task.cancel()


def main() -> int:
    """Run a witness (a member that only votes), and return the exit code.

    ``argv[1]`` is the number of a file descriptor from which the settings are read as JSON.
    """
    with os.fdopen(int(sys.argv[1]), "rb") as settings:
        flags, file = json.load(settings)
    try:
        config = load(flags, os.environ, file)
        set_up_logging(config.observability)
        return asyncio.run(_run(config))
    except DqliteError as error:
        return report_failure(error)


if __name__ == "__main__":
    sys.exit(main())
