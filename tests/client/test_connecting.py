"""What the driver reports when servers are down, starting or without a leader."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import create_engine, exc

from dqlite_py import client
from dqlite_py.client import sockets
from dqlite_py.client.grpc_transport import AsyncGrpcTransport, GrpcTransport
from dqlite_py.server.api.error_codes import STATUS_BY_ERROR
from dqlite_py.sql.session import failover
from dqlite_py.sql.session.server_errors import describe_failure
from dqlite_py.sql.session.transport import CallFailed
from harness.processes import free_ports
from tests.kit.fakes.sql import FakeSql

Connect = Callable[..., None]
ENDLESS_S = 600.0  # longer than a test may take


def connect_blocking(url: str, **settings: Any) -> None:
    client.connect(url, **settings).close()


def connect_with_asyncio(url: str, **settings: Any) -> None:
    async def main() -> None:
        async with client.aconnect(url, **settings):
            pass

    asyncio.run(main())


both_interfaces = pytest.mark.parametrize("connect", [connect_blocking, connect_with_asyncio])


def dead_addresses(count: int) -> list[str]:
    ports = free_ports()
    return [f"127.0.0.1:{next(ports)}" for _ in range(count)]


@pytest.fixture(autouse=True)
def _warn_early(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(failover, "CONNECT_WARNING_AFTER_S", 0.05)
    caplog.set_level(logging.WARNING, failover.log.name)


@pytest.fixture
def backoff_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Count only the pauses between attempts toward the timeout, so that a stall cannot use it up."""
    pauses_s: list[float] = []
    for transport in (GrpcTransport, AsyncGrpcTransport):

        async def sleep(self: GrpcTransport, seconds: float, real_sleep: Any = transport.sleep) -> None:
            pauses_s.append(seconds)
            await real_sleep(self, seconds)

        monkeypatch.setattr(transport, "sleep", sleep)
    monkeypatch.setattr(failover, "time", SimpleNamespace(monotonic=lambda: sum(pauses_s)))


@both_interfaces
@pytest.mark.usefixtures("backoff_clock")
def test_dead_servers_are_named_in_one_early_warning_and_in_the_error(
    connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    addresses = dead_addresses(3)
    with pytest.raises(client.OperationalError) as caught:
        connect(f"dqlite://{','.join(addresses)}/app", timeout_s=0.8)
    (warning,) = caplog.records
    assert warning.created < time.time() - 0.1
    for text in (warning.getMessage(), str(caught.value)):
        assert all(address in text for address in addresses)
        assert text.count("connection refused") == 1


@both_interfaces
def test_connect_timeout_limits_the_wait_for_dead_servers(connect: Connect) -> None:
    first, second = dead_addresses(2)
    with pytest.raises(client.OperationalError, match=f"{first}, {second}: connection refused"):
        connect(f"dqlite://{first},{second}/app?connect_timeout_s=0", timeout_s=ENDLESS_S)


@both_interfaces
def test_a_connect_timeout_that_is_not_a_number_is_named(connect: Connect) -> None:
    with pytest.raises(TypeError, match="connect_timeout_s"):
        connect(f"dqlite://{dead_addresses(1)[0]}/app", connect_timeout_s="soon")


@both_interfaces
def test_a_host_with_several_addresses_has_one_plain_reason(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    port = next(free_ports())
    resolved = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in ("127.0.0.1", "127.0.0.2")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: resolved)
    with pytest.raises(client.OperationalError, match=f"localhost:{port}: connection refused"):
        connect(f"dqlite://localhost:{port}/app", connect_timeout_s=0)


@both_interfaces
def test_connect_timeout_allows_for_dead_servers_and_an_election(connect: Connect) -> None:
    with FakeSql() as fake:
        for _ in range(3):
            fake.fail_next("Read", detail="etcdserver: no leader")
        connect(f"dqlite://{','.join([*dead_addresses(2), fake.address])}/app", create=True, connect_timeout_s=0)
        assert not fake.faults


@both_interfaces
def test_one_dead_server_causes_no_warning(connect: Connect, caplog: pytest.LogCaptureFixture) -> None:
    with FakeSql() as fake:
        connect(f"dqlite://{dead_addresses(1)[0]},{fake.address}/app", create=True)
    assert caplog.records == []


@both_interfaces
def test_a_program_may_start_before_its_server(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    split, (dead,) = sockets._split_address, dead_addresses(1)
    # The server becomes reachable only after the warning.
    monkeypatch.setattr(sockets, "_split_address", lambda address: split(address if caplog.records else dead))
    with FakeSql() as fake:
        connect(fake.url())
    assert len(caplog.records) == 1


def test_connect_timeout_does_not_apply_to_an_open_connection(caplog: pytest.LogCaptureFixture) -> None:
    with FakeSql() as fake:
        connect_blocking(fake.url())  # creating the database may take longer than the timeout below
        connection = client.connect(fake.url(), connect_timeout_s=0, timeout_s=0.5)
    started_s = time.monotonic()
    with closing(connection), pytest.raises(client.OperationalError):
        connection.execute("SELECT 2")
    assert time.monotonic() - started_s > 0.1
    assert caplog.records == []


@pytest.mark.usefixtures("backoff_clock")
def test_dead_servers_do_not_hide_a_lost_quorum() -> None:
    (dead,) = dead_addresses(1)
    with FakeSql() as fake:
        for _ in range(50):
            fake.fail_next("Read", detail="etcdserver: no leader")
        with pytest.raises(client.OperationalError, match=f"quorum.*{dead}.*dqlite-py status"):
            client.connect(f"dqlite://{fake.address},{dead}/app", timeout_s=0.5)


def test_sqlalchemy_names_dead_servers() -> None:
    first, second = dead_addresses(2)
    engine = create_engine(f"dqlite:///app?host={first}&host={second}&connect_timeout_s=0")
    with pytest.raises(exc.OperationalError, match=f"{first}, {second}: connection refused"):
        engine.connect()


def test_no_error_of_a_server_is_shown_with_a_server_prefix() -> None:
    shown = [describe_failure(CallFailed(code.name, text)) for code, text in STATUS_BY_ERROR.values()]
    assert [text for text in shown if "etcdserver" in text or "mvcc: database" in text or "dqlite: " in text] == []
