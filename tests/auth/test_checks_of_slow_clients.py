"""Reads that authorize a request are not blocked by the client's unread responses."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from dqlite_py.lease.service import LeaseTables
from dqlite_py.loop.askers import ASKER, Client
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.read_turns import ReadTurns
from tests.kit.loop import run_virtual
from tests.kit.single_auth import SingleAuth


class Here:
    """A fake reader that runs its jobs inline instead of on a thread."""

    def run(self, job: Callable[[], Any]) -> Awaitable[Any]:
        result = asyncio.get_running_loop().create_future()
        result.set_result(job())
        return result

    def close(self) -> None:
        """Do nothing, because there is no thread."""


def test_a_client_that_reads_no_responses_keeps_its_leases_and_its_token() -> None:
    etcd = SingleAuth()
    etcd.populate(enable=False)
    etcd.grant(1)
    etcd.change(rpc.AuthEnableRequest())
    token = etcd.log_in("alice", "wonder")
    tables, read = LeaseTables(etcd.replica, etcd.machine), etcd.replica.read_now

    async def main() -> None:
        turns = ReadTurns([Here()])
        etcd.replica.read_gated = lambda query: turns.run(lambda _stop: read(query))  # type: ignore[method-assign]
        client = Client()
        client.behind = True
        ASKER.set(client)
        async with asyncio.timeout(1):
            caller = await etcd.tokens.caller(token)
            await tables.permit_renewal(1, caller)
            await tables.permit_list(caller)
        answer = asyncio.ensure_future(etcd.replica.read_gated(tables.load))
        await asyncio.sleep(1)
        assert not answer.done(), "an answer does not wait"
        client.caught_up()
        assert [lease for lease, _ in await answer] == [1]

    run_virtual(main)
