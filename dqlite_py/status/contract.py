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
REPORT: Final = "status.report"  # among the calls that members make of each other

Handlers = Mapping[str, Callable[[Any, Call], Awaitable[Any]]]


@dataclass(frozen=True, slots=True)
class Parts:
    """What the page is made of."""

    replica: Replica
    metrics: Metrics
    own: Handlers  # the calls of this server, unguarded
    routes: Mapping[str, Route]  # the same as clients make them
    calls: Calls
