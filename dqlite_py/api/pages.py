"""The HTTP pages /health, /livez, /readyz, /version and /metrics, compatible with etcd's.

/cacerts is served here too, for servers that join.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from dqlite_py.api.maintenance import Committed
from dqlite_py.api.status import status_of
from dqlite_py.api.web import JSON, Answer, Page, Query, refusal
from dqlite_py.config.parsing import seconds
from dqlite_py.errors import DqliteError
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.version import CLUSTER_VERSION, SERVER_VERSION, STORAGE_VERSION

CHECK_TIMEOUT_S = 5.0
PEM = "application/x-pem-file"

Check = Callable[[], Awaitable[str]]  # returns the problem, or "" if healthy


class CheckCounts:
    """Results of the /livez and /readyz checks.

    Each key starts with ("livez" or "readyz", check name).
    """

    def __init__(self) -> None:
        self.last: dict[tuple[str, ...], int] = {}  # 1 if healthy, else 0
        self.total: Counter[tuple[str, ...]] = Counter()  # the key ends with "success" or "error"

    def note(self, kind: str, name: str, problem: str) -> None:
        """Record the result of one health check; ``problem`` is empty if the check passed."""
        self.last[kind, name] = int(not problem)
        self.total[kind, name, "error" if problem else "success"] += 1


class Pages:
    """Serves this member's health, version and metrics pages.

    A failed check gives a 503 with the reason.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        committed: Committed,
        exposition: Callable[[], Awaitable[bytes]],
        *,
        metrics_type: str,
        authority: Callable[[], bytes] = bytes,
    ) -> None:
        self._replica = replica
        self._committed = committed
        self._exposition = exposition
        self._metrics_type = metrics_type
        self._authority = authority
        self.healthy = 0  # successful responses of /health since the start
        self.unhealthy = 0
        self.checks = CheckCounts()

    def table(self) -> dict[str, Page]:
        """Return the page handlers by URL path.

        Each check of /livez and /readyz also has its own path.
        """
        local = {"serializable_read": self._local_read}
        cluster: dict[str, Check] = {
            "data_corruption": self._no_corruption,
            **local,
            "linearizable_read": self._linearizable_read,
            "non_learner": self._no_learner,
        }
        return {
            "/health": self._health,
            **_checked("/livez", local, self.checks),
            **_checked("/readyz", cluster, self.checks),
            "/version": self._version,
            "/metrics": self._metrics,
            "/cacerts": self._cacerts,
        }

    async def _health(self, query: Query) -> Answer:
        reason = self._alarm(query.get("exclude", ()))
        if not reason and query.get("serializable", [""])[0] == "true":
            reason = _range_error(await self._local_read())
        elif not reason:
            reason = "RAFT NO LEADER" if self._replica.leader_id == 0 else ""
            reason = reason or _range_error(await self._linearizable_read())
        if reason:
            self.unhealthy += 1
        else:
            self.healthy += 1
        # As in etcd, the boolean is a string.
        body = {"health": "false" if reason else "true", "reason": reason}
        text = json.dumps(body, separators=(",", ":")).encode()
        return Answer(text, 503 if reason else 200, JSON)

    async def _version(self, _query: Query) -> Answer:
        versions = {
            "etcdserver": SERVER_VERSION,
            "etcdcluster": CLUSTER_VERSION,
            "storage": STORAGE_VERSION,
        }
        return Answer(json.dumps(versions, separators=(",", ":")).encode(), 200, JSON)

    async def _cacerts(self, _query: Query) -> Answer:
        """Serve the CA bundle of this port's certificate.

        Joiners verify it against their token, as in k3s.
        """
        bundle = self._authority()
        if not bundle:
            return refusal(404, "404 page not found")
        return Answer(bundle, 200, PEM)

    async def _metrics(self, _query: Query) -> Answer:
        return Answer(await self._exposition(), 200, self._metrics_type)

    def _alarm(self, excluded: object) -> str:
        assert isinstance(excluded, list | tuple)
        for _member, alarm in sorted(self._committed.alarms):
            name = rpc.AlarmType.Name(rpc.AlarmType.ValueType(alarm))
            if name not in excluded:
                return f"ALARM {name}"
        return ""

    async def _no_corruption(self) -> str:
        corrupt = any(alarm == rpc.CORRUPT for _member, alarm in self._committed.alarms)
        return "alarm activated: CORRUPT" if corrupt else ""

    async def _no_learner(self) -> str:
        return "not supported for learner" if self._replica.is_learner else ""

    async def _local_read(self) -> str:
        return await _problem(self._replica.read(lambda _session: None))

    async def _linearizable_read(self) -> str:
        return await _problem(self._replica.barrier())


def _range_error(problem: str) -> str:
    return f"RANGE ERROR:{problem}" if problem else ""


async def _problem(attempt: Awaitable[None]) -> str:
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            await attempt
    except TimeoutError:
        return "context deadline exceeded"
    except DqliteError as error:
        return status_of(error)[1]
    return ""


def _checked(root: str, checks: Mapping[str, Check], counts: CheckCounts) -> dict[str, Page]:
    """Return a page at ``root`` that runs all ``checks``, and one page for each check."""

    async def all_of(query: Query) -> Answer:
        excluded = {*query.get("exclude", ())}  # unknown names are ignored
        if "noleader" in query:  # rqlite's option for "is this server running?"
            excluded.add("linearizable_read")
        wanted = {name: checks[name] for name in checks if name not in excluded}
        if "timeout" not in query:
            return await _run(wanted, query, note)
        timeout_s = seconds(query["timeout"][0])  # an option of rqlite
        if timeout_s is None:
            return refusal(400, "timeout must be a duration, such as 500ms")
        try:
            async with asyncio.timeout(timeout_s or None):
                return await _run(wanted, query, note)
        except TimeoutError:
            return refusal(503, "the checks did not finish within the timeout")

    def one(name: str) -> Page:
        return lambda query: _run({name: checks[name]}, query, note)

    note = partial(counts.note, root.removeprefix("/"))

    return {root: all_of, **{f"{root}/{name}": one(name) for name in checks}}


async def _run(
    checks: Mapping[str, Check], query: Query, note: Callable[[str, str], None]
) -> Answer:
    """Run the checks. If any fails, the response lists every result (as since etcd 3.5.11)."""
    lines, failed = [], False
    for name, check in checks.items():
        problem = await check()
        note(name, problem)
        failed = failed or bool(problem)
        lines.append(f"[-]{name} failed: {problem}\n" if problem else f"[+]{name} ok\n")
    if failed:
        return refusal(503, "".join(lines))
    shown = "".join(lines) if "verbose" in query else ""
    return Answer(f"{shown}ok\n".encode(), headers=(("x-content-type-options", "nosniff"),))
