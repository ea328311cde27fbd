"""An open-loop load: requests start on a fixed schedule, however slow the earlier ones are.

Each invocation records ``extra.delay_ns``, the time for which it was overdue. Latency includes this
delay, so a stalled server cannot hide behind a client that waits for it.
"""

from __future__ import annotations

import gc
import itertools
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from random import Random
from typing import Any

from harness.etcd_client import RpcFailed
from jepsen.history import OK, HistoryWriter
from jepsen.noisy.child import messages, respond
from jepsen.workloads.outcome import classify
from jepsen.workloads.session import Reply

TIMEOUT_S = 10.0
MAX_CONCURRENCY = 256
FINISH = "finish"

Step = Callable[[Random, int], None]
"""One scheduled action. It gets its own random generator and the time at which it was due."""


class Load:
    """The schedule and the history of one client process."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        self.members: dict[str, dict[str, str]] = config["members"]
        self.history = HistoryWriter(config["history"], keep=False)
        self.time_factor: int = config["time_factor"]
        self.timeout_s = TIMEOUT_S * self.time_factor
        self.stopping = threading.Event()
        self.processes = itertools.count()
        self._rate_per_s: float = config["rate_per_s"]
        self._random = Random(config["seed"])
        self._errors: list[BaseException] = []
        self._max_lag_ns = 0

    def open(self) -> Mapping[Step, float]:
        """Prepare the data, and return the steps with their weights."""
        raise AssertionError("a load defines its steps")

    def close(self) -> None:
        """Read the final state, after all scheduled requests have ended."""

    def record(self, f: str, work: Callable[[], Reply], due_ns: int | None, **fields: Any) -> Reply | None:
        """Run and record one request; return None if it failed.

        Requests without ``due_ns`` do not count towards latency.
        """
        extra = {} if due_ns is None else {"delay_ns": time.monotonic_ns() - due_ns}
        invocation = self.history.invoke(next(self.processes), f, extra=extra, **fields)
        try:
            response = work()
        except RpcFailed as error:
            outcome = classify(error)
            self.history.complete(invocation, outcome, error=str(error)[:300])
            return None
        self.history.complete(invocation, OK, response.value, extra=response.extra)
        return response

    def serve(self) -> None:
        """Run until the suite sends FINISH, and record the phases that it announces.

        The response to an announcement is the scheduler's longest lag since the previous one, in
        milliseconds. The scheduler never waits for a server, so its lag is the machine's.
        """
        gc.disable()  # a collection would count as the servers' latency
        scheduler = threading.Thread(target=self._schedule, args=(self.open(),), daemon=True)
        scheduler.start()
        respond()
        for message in messages():
            if self._errors:
                raise self._errors[0]
            if message == FINISH:
                self.stopping.set()
                scheduler.join()
                self.close()
                self.history.close()
            else:
                self.history.nemesis(*message)
            lag_ns, self._max_lag_ns = self._max_lag_ns, 0
            respond(lag_ns / 1e6)

    def _schedule(self, weights: Mapping[Step, float]) -> None:
        due_ns = time.monotonic_ns()
        pool = ThreadPoolExecutor(MAX_CONCURRENCY)
        while not self.stopping.wait(max(0, due_ns - time.monotonic_ns()) / 1e9):
            self._max_lag_ns = max(self._max_lag_ns, time.monotonic_ns() - due_ns)
            (step,) = self._random.choices(list(weights), list(weights.values()))
            pool.submit(step, Random(self._random.random()), due_ns).add_done_callback(self._done)
            due_ns += round(1e9 / self._rate_per_s)
        pool.shutdown(cancel_futures=True)

    def _done(self, future: Future[None]) -> None:
        if not future.cancelled() and (error := future.exception()):
            self._errors.append(error)
