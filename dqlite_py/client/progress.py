"""sqlite3's progress handler, called by elapsed time because the statement runs on a server."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from dqlite_py.sql.session.exceptions import Error, interrupted_error
from dqlite_py.sql.session.function_calls import report_callback_error

log = logging.getLogger(__name__)

T = TypeVar("T")
PROGRESS_INTERVAL_S: Final = 0.05


async def with_progress_handler(
    work: Coroutine[Any, Any, T], handler: Callable[[], Any], instructions: int, interrupt: Callable[[], None]
) -> T:
    """Run a blocking coroutine while another thread calls ``handler`` periodically.

    That thread calls ``interrupt`` whenever the handler returns a true value or raises. It has
    ended when this function returns, so it cannot interrupt a later statement.

    Every statement runs an instruction. So if the handler is due after one, it is also called first.
    """
    if instructions == 1 and _wants_to_stop(handler):
        raise interrupted_error()
    finished = threading.Event()

    def watch() -> None:
        while not finished.wait(PROGRESS_INTERVAL_S):
            if _wants_to_stop(handler) and not finished.is_set():
                try:
                    interrupt()
                except Error as error:
                    log.warning("cannot interrupt the statement for the progress handler: %s", error)

    watcher = threading.Thread(target=watch, name="dqlite-py progress handler", daemon=True)
    try:
        watcher.start()
        return await work
    finally:
        finished.set()
        work.close()
        if watcher.is_alive():
            watcher.join()


def _wants_to_stop(handler: Callable[[], Any]) -> bool:
    try:
        return bool(handler())
    except Exception as error:
        log.exception("the progress handler raised an exception; interrupting the statement")
        report_callback_error(error, handler)
        return True
