"""The interface of a test network, and the choice between its two implementations."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from harness.ledger import ResourceLedger
from harness.products import Address
from jepsen.net.loopback import LoopbackNetwork
from jepsen.net.namespaces import NamespaceNetwork


class Network(Protocol):
    """Assigns addresses to members and injects faults into the links between them.

    The links between clients and members are never cut.
    """

    name: str
    can_lose_packets: bool

    def place(self, name: str, number: int, directory: Path) -> Address:
        """Allocate addresses for the member ``name``. ``number`` is unique in the run."""

    def move(self, address: Address) -> Address:
        """Return the address of a stopped member with a new peer port."""

    def watch_processes(self, pids: Callable[[], dict[str, int]]) -> None:
        """Provide a function that returns the process id of each member."""

    def cut(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Block the traffic of each (source, target) pair, replacing earlier faults."""

    def slow(self, names: Iterable[str]) -> None:
        """Slow down the traffic that these members send."""

    def lose(self, names: Iterable[str], percent: int) -> None:
        """Drop a share of the packets that these members receive from other members."""

    def all_stopped(self) -> AbstractContextManager[None]:
        """Return a context in which no peer address listens. No member may be running."""

    def heal(self) -> None:
        """End every fault."""

    def close(self) -> None:
        """Take the network down."""


def choose_network(ledger: ResourceLedger, *, loopback: bool = False) -> Network:
    """Return a namespace network if this process may create one, otherwise a loopback network."""
    tools = all(shutil.which(tool) for tool in ("ip", "nft", "tc"))
    if loopback or os.geteuid() != 0 or not tools or not _may_make_namespaces(ledger):
        return LoopbackNetwork(ledger.slot)
    return NamespaceNetwork(ledger)


def _may_make_namespaces(ledger: ResourceLedger) -> bool:
    name = f"jepsen{ledger.slot}probe"
    ledger.add("namespaces", name)
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, check=False)
    if made.returncode == 0:
        subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False)
    return made.returncode == 0
