"""Heartbeats, which tell the leader that the client of an idle transaction is alive, so that it keeps its lock.

They come from a thread and use a connection of their own, because the program may be sleeping, computing or
blocking its event loop. A short transaction costs one entry in a queue: a single thread looks at that queue
once a second, and starts a sender for each transaction that is still open. Idle threads end.
"""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Thread
from threading import enumerate as running_threads
from typing import Final, NamedTuple
from weakref import ref

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.failover import FailoverClient, Idempotency
from dqlite_py.sql.session.transaction import ClientTransaction
from dqlite_py.sql.session.transport import KEEP_ALIVE_RPC, run_blocking

log = logging.getLogger(__name__)

INTERVAL_S: Final = 1.0  # a leader waits ten times as long
_CALL_TIMEOUT_S: Final = 2.0
_THREAD_NAME: Final = "dqlite-py heartbeats"
BlockingClientFactory = Callable[[], FailoverClient]


class _Watched(NamedTuple):
    # The references are weak, so that a program that drops its connection ends its transaction and closes its sockets.
    transaction: ref[ClientTransaction]
    new_client: ref[BlockingClientFactory]
    first_due_s: float

    def request(self) -> sql_pb2.KeepAliveRequest | None:
        """Return the heartbeat of the transaction, or None if it has ended."""
        if (transaction := self.transaction()) is None or not transaction.is_open:
            return None
        begin = transaction.begin
        return sql_pb2.KeepAliveRequest(database=begin.database, idempotency_key=begin.idempotency_key)

    def connect(self) -> FailoverClient | None:
        """Return a client for the heartbeats, or None if the program has dropped its connection."""
        return None if (new_client := self.new_client()) is None else new_client().clone(_CALL_TIMEOUT_S)


class Heartbeats:
    """Sends heartbeats for the open transactions of a process. Thread-safe."""

    def __init__(self) -> None:
        self._reset()
        if hasattr(os, "register_at_fork"):  # a thread could hold a lock at that moment, so Python warns of them
            os.register_at_fork(before=self._stop, after_in_parent=self._resume, after_in_child=self._reset)

    def _reset(self) -> None:
        self._begun = deque[_Watched]()  # the transactions of the last interval
        self._stopping = Event()
        self._watcher: Thread | None = None

    def _stop(self) -> None:
        self._stopping.set()
        for _ in range(2):  # the watcher may start a sender meanwhile
            for thread in running_threads():
                if thread.name == _THREAD_NAME and thread.is_alive():
                    thread.join(2 * _CALL_TIMEOUT_S)

    def _resume(self) -> None:
        self._stopping.clear()
        if self._begun:
            self._start_watcher()

    def keep_alive(self, transaction: ClientTransaction, new_client: BlockingClientFactory) -> None:
        """Send heartbeats through a client from ``new_client`` while ``transaction`` is open. Keeps neither alive."""
        self._begun.append(_Watched(ref(transaction), ref(new_client), time.monotonic() + INTERVAL_S))
        if self._watcher is None or not self._watcher.is_alive():
            self._start_watcher()

    def _start_watcher(self) -> None:
        # Record it first. Otherwise every start that a signal handler interrupts would be repeated.
        self._watcher = watcher = _new_thread(self._watch)
        _start(watcher)

    def _watch(self) -> None:
        with suppress(IndexError):  # two watchers can overlap while one of them ends
            while self._begun and not self._stopping.wait(self._begun[0].first_due_s - time.monotonic()):
                for _ in range(len(self._begun)):
                    if (watched := self._begun.popleft()).request() is not None:
                        _start(_new_thread(self._send, watched))
                if not self._begun:
                    self._watcher = None  # before the loop's last test, so that no transaction is missed

    def _send(self, watched: _Watched) -> None:
        client: FailoverClient | None = None
        wait_s = watched.first_due_s - time.monotonic()
        try:
            while not self._stopping.wait(wait_s):
                wait_s = INTERVAL_S
                try:
                    if (request := watched.request()) is None or (client := client or watched.connect()) is None:
                        return
                    run_blocking(client.call_unary(KEEP_ALIVE_RPC, request, Idempotency.IDEMPOTENT))
                except exceptions.Error as error:  # if the lock is lost, the transaction's next statement reports it
                    log.debug("dqlite-py: the heartbeat of a transaction has failed: %s", error)
                    if client is not None:
                        client.rotate_servers()
            self._begun.appendleft(watched)
        finally:
            if client is not None:
                run_blocking(client.close())


def _new_thread(target: Callable[..., None], *arguments: object) -> Thread:
    return Thread(target=target, args=arguments, name=_THREAD_NAME, daemon=True)


def _start(thread: Thread) -> None:
    try:
        thread.start()
    except RuntimeError as error:  # the interpreter is exiting, or a limit is reached
        log.debug("dqlite-py: an idle transaction may lose its lock: %s", error)


HEARTBEATS: Final = Heartbeats()
