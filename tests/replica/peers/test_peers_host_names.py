"""Members addressed by host name may change their IP addresses, so lookups are not cached."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py.lib.seams import Stream
from dqlite_py.lib.system.network import TcpNetwork
from harness.ports import free_ports


def test_a_host_name_is_resolved_at_each_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        port, resolve, meant = next(free_ports()), loop.getaddrinfo, ["127.0.0.1", "127.0.0.2"]
        reached: list[str] = []

        async def resolved(host: str, *where: Any, **options: Any) -> Any:
            return await resolve(meant.pop(0) if host == "member.test" else host, *where, **options)

        async def accept(stream: Stream) -> None:
            stream.close()

        network = TcpNetwork()
        stop = await network.listen([f"{host}:{port}" for host in meant], accept)
        monkeypatch.setattr(loop, "getaddrinfo", resolved)
        for _ in range(2):
            stream = await network.connect(f"member.test:{port}")
            reached.append(stream.peer_address())
            stream.close()
        stop()
        assert reached == [f"127.0.0.1:{port}", f"127.0.0.2:{port}"]

    asyncio.run(main())
