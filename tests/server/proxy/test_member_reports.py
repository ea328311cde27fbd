"""The local member's reports to the proxy."""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.lib.system.handoff import MAX_MESSAGE_BYTES, handoff_address, handoff_socket
from dqlite_py.server import proxy_link


class ReadyReplica:
    cluster_id = member_id = 1
    listener: Callable[[], None] | None = None
    why_cannot_serve = staticmethod(str)
    members = staticmethod(list)

    def set_tick_listener(self, listener: Callable[[], None] | None) -> None:
        self.listener = listener


@pytest.mark.parametrize(("min_age_s", "is_sent"), [(0, True), (3600, False)])
def test_a_tick_sends_the_report_unless_the_last_one_is_recent(
    min_age_s: int, is_sent: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proxy_link, "REPORT_INTERVAL_S", 3600)
    monkeypatch.setattr(proxy_link, "MIN_AGE_AT_TICK_S", min_age_s)
    replica: Any = ReadyReplica()

    async def main() -> None:
        with closing(proxy_link.ProxyLink(replica, lambda *_: None)) as member, handoff_socket() as link:
            member.open(str(tmp_path))
            link.connect(handoff_address(str(tmp_path)))
            async with asyncio.timeout(60):
                assert await asyncio.get_running_loop().sock_recv(link, MAX_MESSAGE_BYTES)
            replica.listener()
            assert bool(select.select([link], [], [], 0)[0]) == is_sent

    asyncio.run(main())
    assert replica.listener is None
