"""Which addresses of a Kubernetes Node count as outdated. ``make k3s`` tests their removal."""

from __future__ import annotations

from typing import Any

import pytest

from dqlite_py.admin.installer.k3s_node import outdated_addresses
from dqlite_py.lib.system.interfaces import Address, Interface, Network

NETWORK = Network((Interface("eth0", (Address("10.0.0.1"),)), Interface("eth1", (Address("fd00::1", 64),))))


def node(*internal: str, provider: str = "k3s://n1") -> dict[str, Any]:
    others = [{"type": "ExternalIP", "address": "192.0.2.1"}, {"type": "Hostname", "address": "n1"}]
    addresses = [*({"type": "InternalIP", "address": address} for address in internal), *others]
    return {"spec": {"providerID": provider}, "status": {"addresses": addresses}}


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        pytest.param(node("10.0.0.1", "fd00::1"), [], id="unchanged"),
        pytest.param(node("10.0.0.9"), ["10.0.0.9"], id="moved"),
        pytest.param(node("10.0.0.1", "fd00::9"), ["fd00::9"], id="one family moved"),
        pytest.param(node("10.0.0.9", provider="aws:///i-1"), [], id="another cloud controller"),
        pytest.param(node() | {"status": {}}, [], id="already cleared"),
        pytest.param({}, [], id="not registered"),
    ],
)
def test_only_internal_addresses_that_the_machine_lacks_are_outdated(found: Any, expected: list[str]) -> None:
    assert outdated_addresses(found, NETWORK) == expected
