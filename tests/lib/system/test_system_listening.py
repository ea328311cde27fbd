"""The sockets that are opened for a host and a port."""

from __future__ import annotations

import asyncio
import errno
import socket
from typing import Any

import pytest

from dqlite_py.lib.system.listening import listen_at


def listened_at(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> list[tuple[str, int]]:
    """Listen at a name that resolves to ``addresses``; return the bound addresses."""

    async def resolved(*_: Any, **__: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (one, 0)) for one in addresses]

    async def listen() -> list[tuple[str, int]]:
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolved)
        sockets = await listen_at("a-name", 0)
        found = [one.getsockname() for one in sockets]
        for one in sockets:
            one.close()
        return found

    return asyncio.run(listen())


def test_all_addresses_of_a_name_get_one_port(monkeypatch: pytest.MonkeyPatch) -> None:
    found = listened_at(monkeypatch, "127.0.0.1", "127.0.0.2", "127.0.0.1")
    assert [host for host, _ in found] == ["127.0.0.1", "127.0.0.2"]
    assert len({port for _, port in found}) == 1


def test_addresses_of_other_machines_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    found = listened_at(monkeypatch, "192.0.2.1", "127.0.0.1")
    assert [host for host, _ in found] == ["127.0.0.1"]
    with pytest.raises(OSError, match="assign") as refused:
        listened_at(monkeypatch, "192.0.2.1")
    assert refused.value.errno == errno.EADDRNOTAVAIL
