"""Calls of a restore to a cluster, which continue when a member or the leader fails."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Final

from google.protobuf.message import Message
from grpc import StatusCode

from dqlite_py.admin.remote.endpoints import ServerTarget
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection
from dqlite_py.backup.past.paged_history import RestoreRefused

_CALL_TIMEOUT_S: Final = 30.0
_FAILOVER_TIMEOUT_S: Final = 60.0
_RETRY_DELAY_S: Final = 0.25
# A login can expire while a large backup is read.
_TRANSIENT: Final = (
    StatusCode.UNAVAILABLE,
    StatusCode.DEADLINE_EXCEEDED,
    StatusCode.CANCELLED,
    StatusCode.UNAUTHENTICATED,
)
_UNSUITABLE: Final = (StatusCode.UNIMPLEMENTED, StatusCode.FAILED_PRECONDITION)  # etcd or a learner
_NO_SPACE_TEXT: Final = "etcdserver: mvcc: database space exceeded"


class ClusterConnection:
    """Sends idempotent requests to one server, and moves on to the next when it fails."""

    def __init__(self, targets: Sequence[ServerTarget]) -> None:
        self._targets = deque(targets)
        self._server: ServerConnection | None = None
        self._resources = ExitStack()
        self._patience_s = 0.0  # wrong endpoints are reported at once

    def close(self) -> None:
        """Disconnect. A later call connects and logs in again."""
        self._resources.close()
        self._server = None

    def call(self, request: Message) -> Any:
        """Return the response to ``request``. Raises ServerCallFailed or RestoreRefused."""
        deadline_s = time.monotonic() + self._patience_s
        while True:
            failures = []
            for _ in range(len(self._targets)):
                self._server = self._server or self._resources.enter_context(ServerConnection(self._targets[0]))
                try:
                    response = self._server.call(request, _CALL_TIMEOUT_S)
                except ServerCallFailed as error:
                    if error.code not in (*_TRANSIENT, *_UNSUITABLE):
                        raise _explained(error) from None
                    failures.append(error)
                    self.close()
                    self._targets.rotate(-1)
                else:
                    self._patience_s = _FAILOVER_TIMEOUT_S
                    return response
            if time.monotonic() >= deadline_s or all(one.code in _UNSUITABLE for one in failures):
                raise _explained(min(failures, key=lambda one: (one.code in _TRANSIENT, one.is_unimplemented)))
            time.sleep(_RETRY_DELAY_S)


def _explained(error: ServerCallFailed) -> Exception:
    if error.is_unimplemented:
        return RestoreRefused(reason=f"{error.target} cannot restore keys: check that it is a server of dqlite-py")
    if error.cause == _NO_SPACE_TEXT:
        return RestoreRefused(
            reason=f"{_NO_SPACE_TEXT}. Raise --quota-backend-bytes or free disk space, and run `dqlite-py reclaim "
            "--keep-history`. Before any compaction, keep the deleted keys with `dqlite-py snapshot save FILE`"
        )
    return error
