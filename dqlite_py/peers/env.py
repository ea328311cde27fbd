"""The environment that all connections of one peer transport share."""

from __future__ import annotations

from typing import NamedTuple

from dqlite_py.peers.contract import PeerHandler, TransportCounters, TransportLimits
from dqlite_py.peers.frames import SendBatcher
from dqlite_py.peers.handshake import Handshaker
from dqlite_py.seams import Clock, Network, Random


class TransportEnv(NamedTuple):
    """The objects that all connections of one peer transport share, such as the network, clock,
    limits and counters.
    """

    network: Network
    clock: Clock
    random: Random
    limits: TransportLimits
    handler: PeerHandler
    handshaker: Handshaker
    counters: TransportCounters
    batcher: SendBatcher
