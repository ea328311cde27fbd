"""Counts the statements that servers execute for clients, and the round trips of the driver.

``python -m tests.compatibility.costs MODULE ARGUMENTS`` runs a module with the counters installed. Each event
appends a byte to a file, so that all processes of one version share the counts. The releases report neither
number, so the counters wrap internal functions. A run fails if a counter has stayed at zero.
"""

from __future__ import annotations

import os
import runpy
import sys
from collections import Counter
from contextlib import contextmanager
from functools import wraps
from importlib import import_module
from pathlib import Path

from dqlite_py.client.grpc_transport import GrpcClientCall, GrpcTransport
from dqlite_py.user_sql import statements

STATEMENTS, ROUND_TRIPS = MEASURES = "statements", "round trips"
DIRECTORY_VARIABLE = "COMPATIBILITY_COSTS"
COUNTING_PYTHON = (sys.executable, "-m", "tests.compatibility.costs")


def _path(measure):
    return Path(os.environ[DIRECTORY_VARIABLE], measure)


def _counter(measure):
    descriptor = os.open(_path(measure), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    return lambda: os.write(descriptor, b".")


def install_counters():
    """Count the work of this process. An attempt that a fast path gives up does not count, because it is timed."""
    _count_statements(_counter(STATEMENTS))
    _count_round_trips(_counter(ROUND_TRIPS))


def _count_statements(count):
    # In 0.4.0, ``statements`` also has the fast path.
    is_combined = hasattr(statements, "_run_direct_query")
    direct = statements if is_combined else import_module("dqlite_py.user_sql.direct_query")
    run, run_directly = statements.StatementRunner.run, direct._run_direct_query

    @wraps(run)
    def counted_run(*arguments, **keywords):
        count()
        return run(*arguments, **keywords)

    @wraps(run_directly)
    def counted_run_directly(*arguments, **keywords):
        if (result := run_directly(*arguments, **keywords)) is not None:
            count()
        return result

    statements.StatementRunner.run, direct._run_direct_query = counted_run, counted_run_directly


def _count_round_trips(count):
    send, call_directly = GrpcClientCall.send_request, GrpcTransport.try_fast_path_unary

    @wraps(send)
    async def counted_send(*arguments, **keywords):
        count()
        return await send(*arguments, **keywords)

    @wraps(call_directly)
    async def counted_call_directly(*arguments, **keywords):
        if (response := await call_directly(*arguments, **keywords)) is not None:
            count()
        return response

    GrpcClientCall.send_request, GrpcTransport.try_fast_path_unary = counted_send, counted_call_directly


@contextmanager
def measuring():
    """Yield a counter that has the cost of the ``with`` block once it has ended."""
    cost, before = Counter(), {measure: _path(measure).stat().st_size for measure in MEASURES}
    yield cost
    cost.update({measure: _path(measure).stat().st_size - size for measure, size in before.items()})


if __name__ == "__main__":
    install_counters()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
