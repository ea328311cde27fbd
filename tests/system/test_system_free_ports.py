"""The error message of a server that cannot listen on its configured address."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.errors import StartRefused
from dqlite_py.system.listening import PEER_URLS_SETTING, ListenAddress, require_addresses_free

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
