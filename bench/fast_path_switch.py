"""Switches that turn off the product's fast paths by patching, for ``bench.fast_paths``.

``python -m bench.fast_path_switch SOCKET server ...`` runs a normal server, plus a thread that
accepts switch requests on a Unix socket. The product has no flags for this.
"""

# ruff: noqa: SLF001 (it patches the product's internals)

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from multiprocessing.connection import Listener
from threading import Thread
from typing import Any, NamedTuple
from unittest import mock

from dqlite_py.cli.main import main
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.kv import bulk_encoding, compactor, service, validation
from dqlite_py.etcd.kv.row_cache import EncodedRowCache
from dqlite_py.etcd.kv.service import KvService
from dqlite_py.lib.http.h1 import Http1Protocol
from dqlite_py.lib.http.h2_protocol import H2Protocol
from dqlite_py.lib.sqltext import inserts
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.api.sql_http import handler
from dqlite_py.sql.service.inline_query import InlineQueryRunner
from dqlite_py.sql.session.queries import QueryRunner


class Patch(NamedTuple):
    """A function of a module or class, and a replacement that forces the general path."""

    owner: object
    function: Callable[..., Any]
    replacement: Callable[..., Any]


def _decline(*_: object, **__: object) -> None:
    return None


async def _decline_async(*_: object) -> None:
    return None


async def _general_write(run: Any, *_: object) -> Any:
    return run


def _unbatched_range(
    self: KvService, request: rpc_pb2.RangeRequest, caller: Caller | None = None
) -> Awaitable[rpc_pb2.RangeResponse]:
    validation.validate_range(request)
    return self._range(request, caller, None if request.serializable else self._replica.read_barrier())


PATCHES = {
    "http1": Patch(Http1Protocol, Http1Protocol._try_fast_path, _decline_async),
    "grpc": Patch(H2Protocol, H2Protocol._try_fast_path, _decline),
    "inline-query": Patch(InlineQueryRunner, InlineQueryRunner.is_eligible, _decline),
    "query-cache": Patch(QueryRunner, QueryRunner._add_to_cache, _decline),
    "merged-inserts": Patch(inserts, inserts.merge_inserts, iter),
    "point-reads": Patch(KvService, KvService.range, _unbatched_range),
    "compare-and-put": Patch(service, service.as_compare_and_put, _decline),
    "bulk-range": Patch(bulk_encoding, bulk_encoding.read_range_as_protobuf, _decline),
    "row-cache": Patch(EncodedRowCache, EncodedRowCache.begin_page, _decline),
    "bulk-hash": Patch(bulk_encoding, bulk_encoding.encode_rows_for_hash, _decline),
    "bulk-events": Patch(bulk_encoding, bulk_encoding.encode_watch_events, _decline),
    "index-scan": Patch(compactor, compactor.is_index_scan_cheaper, _decline),
    "single-read": Patch(handler, handler.serve_single_read, _decline_async),
    "single-write": Patch(handler, handler.execute_single_write, _general_write),
}


class Switch:
    """Keeps at most one fast path of this process turned off."""

    def __init__(self) -> None:
        self._patched = ExitStack()
        self._was_reached = False

    def disable(self, name: str | None, traces: bool = False) -> None:
        """Turn the fast path ``name`` off and all others on.

        With ``traces``, calls of the replacement are recorded for ``was_reached``. That costs time.
        """
        self._patched.close()
        self._was_reached = False
        if name is None:
            return
        owner, function, replacement = PATCHES[name]

        def traced(*arguments: Any, **keywords: Any) -> Any:
            self._was_reached = True
            return replacement(*arguments, **keywords)

        patch = mock.patch.object(owner, function.__name__, traced if traces else replacement)
        self._patched.enter_context(patch)

    def was_reached(self) -> bool:
        """Return whether the replacement was called since ``disable`` started tracing."""
        return self._was_reached

    def cpu_s(self) -> float:
        """Return the CPU time of this process, which is more precise than the ticks in /proc."""
        return time.process_time()


def _serve(listener: Listener) -> None:
    """Call the methods of a ``Switch`` for one client, until it disconnects."""
    switch = Switch()
    with listener, listener.accept() as connection, suppress(EOFError):
        while True:
            method, arguments = connection.recv()
            connection.send(getattr(switch, method)(*arguments))


if __name__ == "__main__":
    Thread(target=_serve, args=(Listener(sys.argv.pop(1)),), daemon=True).start()
    sys.exit(main())
