"""A network of members on 127.0.0.1, with a fault-injecting proxy between them."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path

from harness.products import Address
from harness.proxy import PeerProxy

SLOW_DELAY_S = 0.15
LOWEST_PORT, HIGHEST_PORT = 5_000, 11_000
"""Below the kernel's range of ephemeral ports, and apart from those of ``harness.ports``."""
PORTS_PER_RUN = 500
RANGES = (HIGHEST_PORT - LOWEST_PORT) // PORTS_PER_RUN


class LoopbackNetwork:
    """A network in which each member advertises a port of the proxy as its peer address.

    The proxy cuts and delays connections depending on the member that opened them. Each run uses
    its own port range, derived from its ledger slot.
    """

    name = "loopback"
    can_lose_packets = False

    def __init__(self, slot: int) -> None:
        self._pids: Callable[[], dict[str, int]] = dict
        self._proxy = PeerProxy(lambda: self._pids())
        self._ports = free_ports(slot)
        self._names: list[str] = []

    def place(self, name: str, number: int, directory: Path) -> Address:
        peer_port = next(self._ports)
        real_peer_port = next(self._ports)
        self._proxy.add(name, peer_port, real_peer_port)
        self._names.append(name)
        return Address(
            name=name,
            directory=directory,
            client_port=next(self._ports),
            peer_port=peer_port,
            real_peer_port=real_peer_port,
            metrics_port=next(self._ports),
        )

    def move(self, address: Address) -> Address:
        peer_port, real_peer_port = next(self._ports), next(self._ports)
        self._proxy.add(address.name, peer_port, real_peer_port)
        return replace(address, peer_port=peer_port, real_peer_port=real_peer_port)

    def watch_processes(self, pids: Callable[[], dict[str, int]]) -> None:
        self._pids = pids

    def cut(self, pairs: Iterable[tuple[str, str]]) -> None:
        self._proxy.heal()
        for source, target in pairs:
            self._proxy.cut(source, target)

    def slow(self, names: Iterable[str]) -> None:
        self._proxy.heal()
        for source in names:
            for target in self._names:
                if source != target:
                    self._proxy.delay(source, target, SLOW_DELAY_S)

    def lose(self, names: Iterable[str], percent: int) -> None:
        raise ValueError(f"a proxy of TCP cannot lose {percent} % of the packets of {names}")

    def all_stopped(self) -> AbstractContextManager[None]:
        return self._proxy.not_listening()

    def heal(self) -> None:
        self._proxy.heal()

    def close(self) -> None:
        self._proxy.close()


def free_ports(slot: int) -> Iterator[int]:
    """Yield the ports in the slot's range that are free when they are probed."""
    lowest = LOWEST_PORT + slot % RANGES * PORTS_PER_RUN
    for port in range(lowest, lowest + PORTS_PER_RUN):
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield port
