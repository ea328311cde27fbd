"""The environment that all connections of one peer transport share."""

from __future__ import annotations

from typing import NamedTuple

from dqlite_py.lib.seams import Clock, Network, Random
from dqlite_py.replica.peers.contract import PeerHandler, TransportCounters, TransportLimits
from dqlite_py.replica.peers.frames import SendBatcher
from dqlite_py.replica.peers.handshake import Handshaker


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
