"""The URL paths and server components that the modules of the web status page share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from dqlite_py.lib.metrics.registry import MetricsRegistry
from dqlite_py.replica.replica import Replica
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.routes import CallContext, Route

STATUS_PAGE_PATH: Final = "/"
STATUS_PAGE_ALIAS: Final = "/status"
STATUS_PATH_PREFIX: Final = "/status/"
REPORT_PEER_CALL: Final = "status.report"

HandlersByPath = Mapping[str, Callable[[Any, CallContext], Awaitable[Any]]]


@dataclass(frozen=True, slots=True)
class StatusDependencies:
    """The server components that the status page reads from."""

    replica: Replica
    metrics: MetricsRegistry
    unguarded_handlers: HandlersByPath  # for this member's own report
    routes: Mapping[str, Route]  # behind the access gate, for the data browser
    dispatcher: CallInstrumentation
    cluster_name: str  # chosen by the operator; may be empty
