"""Two members on a simulated network."""

from __future__ import annotations

import asyncio

from dqlite_py.replica.peers.contract import TransportLimits
from tests.kit.simulation.members import SimMember
from tests.kit.simulation.network import SimNetwork


def pair(**options: TransportLimits) -> tuple[SimNetwork, SimMember, SimMember]:
    net = SimNetwork(asyncio.get_running_loop(), 1)
    return net, SimMember(net, 1, [2], **options), SimMember(net, 2, [], **options)
