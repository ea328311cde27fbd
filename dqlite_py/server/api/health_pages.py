"""The HTTP pages /health, /livez, /readyz, /version and /metrics, compatible with etcd's.

/cacerts is served here too, for servers that join.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from dqlite_py.errors import DqliteError
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.lib.config.parsing import parse_duration_s
from dqlite_py.lib.metrics import registry
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.server.api.error_codes import grpc_status_of
from dqlite_py.server.api.web import JSON_CONTENT_TYPE, PageHandler, PageResponse, QueryParams, error_page
from dqlite_py.version import CLUSTER_VERSION, SERVER_VERSION, STORAGE_VERSION

CHECK_TIMEOUT_S = 5.0
PEM_CONTENT_TYPE = "application/x-pem-file"

HealthCheck = Callable[[], Awaitable[str]]  # returns the problem, or "" if healthy


class HealthCheckStats:
    """The latest result and the totals of each /livez and /readyz check, for export as metrics.

    Each dictionary key is a tuple that starts with the page ("livez" or "readyz") and the name of
    the check.
    """

    def __init__(self) -> None:
        self.last_result: dict[tuple[str, ...], int] = {}  # 1 if healthy, else 0
        # The key ends with "success" or "error".
        self.total_by_result: Counter[tuple[str, ...]] = Counter()

    def record(self, kind: str, name: str, problem: str) -> None:
        """Record the result of one health check; ``problem`` is empty if the check passed."""
        self.last_result[kind, name] = int(not problem)
        self.total_by_result[kind, name, "error" if problem else "success"] += 1


class HealthPages:
    """Serves this member's health, version and metrics pages.

    A failed check gives a 503 with the reason.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        committed: EtcdStateMachine,
        exposition: Callable[[], Awaitable[bytes]],
        authority: Callable[[], bytes] = bytes,
        *,
        as_read_replica: bool = False,
    ) -> None:
        """Create the pages.

        As in etcd, a learner is not ready, because it refuses etcd's calls. ``as_read_replica``
        exempts a read replica, whose operator sends it only SQL clients.
        """
        self._as_read_replica = as_read_replica
        self._replica = replica
        self._committed = committed
        self._exposition = exposition
        self._ca_bundle = authority
        self.healthy_count = 0  # successful responses of /health since the start
        self.unhealthy_count = 0
        self.check_stats = HealthCheckStats()
        self.startup_wait = ""  # why a member that has its data does not serve clients yet

    def pages_by_path(self) -> dict[str, PageHandler]:
        """Return a mapping from URL path, such as /health, to the function that serves it.

        The individual health checks have paths too, such as /readyz/linearizable_read.
        """
        local = {"serializable_read": self._is_alive}
        cluster: dict[str, HealthCheck] = {
            "data_corruption": self._no_corruption,
            "serializable_read": self._local_read,
            "linearizable_read": self._linearizable_read,
            "non_learner": self._no_learner,
        }
        return {
            "/health": self._health,
            **_check_pages("/livez", local, self.check_stats),
            **_check_pages("/readyz", cluster, self.check_stats),
            "/version": self._version,
            "/metrics": self._metrics,
            "/cacerts": self._cacerts,
        }

    async def _health(self, query: QueryParams) -> PageResponse:
        reason = self._alarm(query.get("exclude", ()))
        if not reason and query.get("serializable", [""])[0] == "true":
            reason = _range_error(await self._local_read())
        elif not reason:
            reason = "RAFT NO LEADER" if self._replica.leader_id == 0 else ""
            reason = reason or _range_error(await self._linearizable_read())
        if reason:
            self.unhealthy_count += 1
        else:
            self.healthy_count += 1
        # As in etcd, the boolean is a string.
        body = {"health": "false" if reason else "true", "reason": reason}
        text = json.dumps(body, separators=(",", ":")).encode()
        return PageResponse(text, 503 if reason else 200, JSON_CONTENT_TYPE)

    async def _version(self, _query: QueryParams) -> PageResponse:
        versions = {"etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION, "storage": STORAGE_VERSION}
        return PageResponse(json.dumps(versions, separators=(",", ":")).encode(), 200, JSON_CONTENT_TYPE)

    async def _cacerts(self, _query: QueryParams) -> PageResponse:
        """Serve the CA bundle that verifies the client port's TLS certificate.

        As in k3s, a joining server downloads the bundle and checks it against the hash in its
        cluster token.
        """
        bundle = self._ca_bundle()
        if not bundle:
            return error_page(404, "404 page not found")
        return PageResponse(bundle, 200, PEM_CONTENT_TYPE)

    async def _metrics(self, _query: QueryParams) -> PageResponse:
        return PageResponse(await self._exposition(), 200, registry.CONTENT_TYPE)

    def _alarm(self, excluded: Sequence[str]) -> str:
        for _member, alarm in sorted(self._committed.alarms):
            name = rpc.AlarmType.Name(rpc.AlarmType.ValueType(alarm))
            if name not in excluded:
                return f"ALARM {name}"
        return ""

    async def _no_corruption(self) -> str:
        corrupt = any(alarm == rpc.CORRUPT for _member, alarm in self._committed.alarms)
        return "alarm activated: CORRUPT" if corrupt else ""

    async def _no_learner(self) -> str:
        if self._as_read_replica and self._replica.is_read_replica:
            return ""
        return "not supported for learner" if self._replica.is_learner else ""

    async def _is_alive(self) -> str:
        """A member that waits for its data is alive. Restarting it would only restart the transfer."""
        return "" if self._replica.awaits_snapshot else await self._local_read()

    async def _local_read(self) -> str:
        return await _error_text(self._replica.read(lambda _session: None))

    async def _linearizable_read(self) -> str:
        return self.startup_wait or await _error_text(self._replica.read_barrier())


def _range_error(problem: str) -> str:
    return f"RANGE ERROR:{problem}" if problem else ""


async def _error_text(attempt: Awaitable[None]) -> str:
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            await attempt
    except TimeoutError:
        return "context deadline exceeded"
    except DqliteError as error:
        return grpc_status_of(error)[1]
    return ""


def _check_pages(root: str, checks: Mapping[str, HealthCheck], counts: HealthCheckStats) -> dict[str, PageHandler]:
    """Return the HTTP handlers of a group of health checks, by URL path.

    The path ``root``, such as /readyz, runs all ``checks``. The path ``root/NAME`` runs only the
    named check.
    """

    async def all_checks_page(query: QueryParams) -> PageResponse:
        excluded = {*query.get("exclude", ())}  # unknown names are ignored
        if "noleader" in query:  # rqlite's option for "is this server running?"
            excluded.add("linearizable_read")
        wanted = {name: checks[name] for name in checks if name not in excluded}
        if "timeout" not in query:
            return await _run_checks(wanted, query, record)
        timeout_s = parse_duration_s(query["timeout"][0])  # an option of rqlite
        if timeout_s is None:
            return error_page(400, "timeout must be a duration, such as 500ms")
        try:
            async with asyncio.timeout(timeout_s or None):
                return await _run_checks(wanted, query, record)
        except TimeoutError:
            return error_page(503, "the checks did not finish within the timeout")

    def single_check_page(name: str) -> PageHandler:
        return lambda query: _run_checks({name: checks[name]}, query, record)

    record = partial(counts.record, root.removeprefix("/"))

    return {root: all_checks_page, **{f"{root}/{name}": single_check_page(name) for name in checks}}


async def _run_checks(
    checks: Mapping[str, HealthCheck], query: QueryParams, record: Callable[[str, str], None]
) -> PageResponse:
    """Run the health checks and return the HTTP response: "ok", or a 503 that lists every check's
    result (as since etcd 3.5.11).
    """
    lines, failed = [], False
    for name, check in checks.items():
        problem = await check()
        record(name, problem)
        failed = failed or bool(problem)
        lines.append(f"[-]{name} failed: {problem}\n" if problem else f"[+]{name} ok\n")
    if failed:
        return error_page(503, "".join(lines))
    shown = "".join(lines) if "verbose" in query else ""
    return PageResponse(f"{shown}ok\n".encode(), headers=(("x-content-type-options", "nosniff"),))
