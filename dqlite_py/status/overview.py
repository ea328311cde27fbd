"""The cluster overview: findings, members and tiles, which one member collects from all.

The status page and `dqlite-py top` both render this data.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final

from dqlite_py.api import backup_health
from dqlite_py.api.cluster import member_message
from dqlite_py.errors import DqliteError, PeerFailed, PeerUnreachable
from dqlite_py.replica.replica import Replica
from dqlite_py.status import report
from dqlite_py.status.contract import REPORT
from dqlite_py.status.figures import Cluster
from dqlite_py.status.findings import Sight, Silence, addresses, findings, name_of
from dqlite_py.status.report import Report
from dqlite_py.status.samples import INTERVAL_S
from dqlite_py.status.wording import UNREACHED

PATIENCE_S: Final = 2.0
SHARED_S: Final = 1.0  # requests within this time share one result
PAUSE_S: Final = 0.3  # before a transient finding is checked again


class Overview:
    """Collects the reports of all members and builds the cluster overview.

    Use only on the event loop.

    Backup destinations and their errors are included only if ``detailed``.
    """

    def __init__(self, replica: Replica, *, detailed: bool) -> None:
        self._replica = replica
        self._detailed = detailed
        self._turn = asyncio.Lock()
        self._latest: dict[str, Any] = {}
        self._taken_s = -SHARED_S

    async def look(self) -> dict[str, Any]:
        """Return the cluster overview as JSON values. The result is cached for ``CACHE_TTL_S``."""
        now_s = asyncio.get_running_loop().time
        async with self._turn:
            if now_s() - self._taken_s >= SHARED_S:
                self._latest = await self._look()
                self._taken_s = now_s()
            return self._latest

    async def _look(self) -> dict[str, Any]:
        before, reports = await self._ask()
        now = before
        if any(one.passing for one in findings(before, now, time.time())):
            await asyncio.sleep(PAUSE_S)
            now, reports = await self._ask()
        return drawn(before, now, reports, self._replica.member_id, time.time())

    async def _ask(self) -> tuple[Sight, dict[int, Report]]:
        """Request the reports of all members concurrently."""
        taken_s = time.monotonic()
        members = self._replica.members()
        told = await asyncio.gather(*(self._of(one.id) for one in members))
        reports: dict[int, Report] = {}
        silences = []
        for member, packed in zip(members, told, strict=True):
            place = next(iter(addresses(member_message(member))), f"{member.id:x}")
            if isinstance(packed, bytes):
                reports[member.id] = report.read(packed, place)
                if not self._detailed:
                    backup_health.redact(reports[member.id].answer.described)
            # A missing witness is reported through its peers' connections.
            elif packed and member.client_urls:
                silences.append(Silence(place, packed))
        answers = tuple(one.answer for one in reports.values())
        return Sight(taken_s, answers, tuple(silences)), reports

    async def _of(self, member_id: int) -> bytes | str:
        """Return a member's encoded report, or a string with the reason for the failure.

        The string is empty if the member runs a version without reports.
        """
        try:
            return await self._replica.call_member(member_id, REPORT, b"", PATIENCE_S)
        except PeerFailed:
            return ""
        except PeerUnreachable:
            return UNREACHED
        except DqliteError:
            return "it does not answer the others"


def drawn(
    before: Sight, now: Sight, reports: Mapping[int, Report], own_id: int, now_s: float
) -> dict[str, Any]:
    """Build the overview as seen by the member ``own_id`` at Unix time ``now_s``.

    ``before`` is an earlier view, which shows whether lagging members are catching up.
    """
    cluster = Cluster(now, reports, reports[own_id], now_s)
    texts = [*(one.text for one in findings(before, now, now_s)), *cluster.warnings()]
    members = sorted(now.members, key=lambda one: str(one.name))
    return {
        "seen_by": name_of(now, own_id),
        "at_s": round(now_s),
        "interval_s": INTERVAL_S,
        "findings": [_parted(text) for text in texts],
        "members": [cluster.member(one) for one in members],
        "figures": [asdict(one) for one in cluster.figures()],
    }


def _parted(text: str) -> dict[str, str]:
    """Split a finding's text into the problem and the remedy."""
    what, _, remedy = text.rpartition(": ")
    return {"what": what or remedy, "remedy": remedy if what else ""}
