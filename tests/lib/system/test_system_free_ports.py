"""The error message of a server that cannot listen on its configured address."""

from __future__ import annotations

import asyncio
import socket

import pytest

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.listening import PEER_URLS_SETTING, ListenAddress, require_addresses_free
from harness.ports import free_ports

ELSEWHERE = "192.0.2.1"  # an address for documentation: no machine has it


@pytest.mark.parametrize(
    ("setting", "remedy"),
    [
        ("listen-client-urls", "correct --listen-client-urls"),
        (PEER_URLS_SETTING, "correct --listen-peer-urls or, if the address comes from --initial-cluster, --name"),
    ],
)
def test_a_foreign_address_is_reported_as_not_on_this_machine(setting: str, remedy: str) -> None:
    with pytest.raises(StartRefused) as raised:
        asyncio.run(require_addresses_free([ListenAddress(ELSEWHERE, 2380, setting)]))
    said = f"cannot listen on {ELSEWHERE}:2380: this machine has no such address; {remedy}"
    assert str(raised.value) == said


@pytest.mark.parametrize("setting", ["listen-client-urls", "listen-metrics-urls"])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_two_urls_on_one_address_are_both_named(host: str, setting: str) -> None:
    ports = free_ports()
    shared, unrelated = next(ports), next(ports)
    addresses = [
        ListenAddress("127.0.0.1", unrelated, PEER_URLS_SETTING),
        ListenAddress("127.0.0.1", shared, "listen-client-urls"),
        ListenAddress("127.0.0.2", shared, "listen-client-http-urls"),
        ListenAddress(host, shared, setting),
    ]
    asyncio.run(require_addresses_free(addresses[:3]))
    with pytest.raises(StartRefused) as raised:
        asyncio.run(require_addresses_free(addresses))
    message = str(raised.value)
    assert all(part in message for part in (f"{host}:{shared}", f"--{setting}", "--listen-client-urls"))
    assert not any(part in message for part in ("in use", PEER_URLS_SETTING, "listen-client-http-urls"))


def test_a_port_of_another_process_is_reported_as_in_use() -> None:
    port = next(free_ports())
    addresses = [ListenAddress("127.0.0.2", port, PEER_URLS_SETTING), ListenAddress("127.0.0.1", port, "other")]
    with socket.create_server(("127.0.0.1", port)), pytest.raises(StartRefused, match="already in use"):
        asyncio.run(require_addresses_free(addresses))


@pytest.mark.parametrize(
    ("setting", "uses_tls", "warnings"),
    [("listen-client-urls", False, 0), ("listen-client-urls", True, 1), ("listen-metrics-urls", False, 1)],
)
def test_urls_of_different_kinds_on_a_reused_port_cause_a_warning(
    setting: str, uses_tls: bool, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    port = next(free_ports())
    first = ListenAddress("127.0.0.1", port, "listen-client-urls")
    asyncio.run(require_addresses_free([first, ListenAddress("127.0.0.1", port, setting, uses_tls)], reuse_port=True))
    assert [f"--{setting}" in record.reason for record in caplog.records] == [True] * warnings
