"""The paths and dependencies that the modules of the status page share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from dqlite_py.api.calls import Calls
from dqlite_py.api.routes import Call, Route
from dqlite_py.metrics.registry import Metrics
from dqlite_py.records import dataclass
from dqlite_py.replica.replica import Replica

PAGE: Final = "/"
ALIAS: Final = "/status"
BELOW: Final = "/status/"
REPORT: Final = "status.report"

Handlers = Mapping[str, Callable[[Any, Call], Awaitable[Any]]]


@dataclass(frozen=True, slots=True)
class Parts:
    """The server components that the status page reads from."""

    replica: Replica
    metrics: Metrics
    own: Handlers  # for this member's own report
    routes: Mapping[str, Route]  # behind the access gate, for the data browser
    calls: Calls
