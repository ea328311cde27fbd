"""Bad links between one network namespace and its peers. These faults need root and nftables.

The receiver drops the packets, because the sender's kernel would report its own drops to TCP. Traffic of
other addresses is not affected. Each fault raises NotInjected on exit if it has dropped no packet.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final
from uuid import uuid4

from harness.faults.injection import NotInjected
from harness.processes import run
from harness.slow_links import LinkEnd

LOSS_PERCENT: Final = 20
MAX_PACKET_BYTES: Final = 1200

Direction = tuple[LinkEnd, LinkEnd]  # the sender and the receiver


def lossy(sick: LinkEnd, peers: Sequence[LinkEnd], percent: int = LOSS_PERCENT) -> AbstractContextManager[None]:
    """Drop a random share of the packets in each direction."""
    return _dropping(_both_ways(sick, peers), f"numgen random mod 100 < {percent}")


def one_way(sick: LinkEnd, peers: Sequence[LinkEnd], *, can_send: bool = True) -> AbstractContextManager[None]:
    """Drop all packets to ``sick`` if it can send, and otherwise all packets from it."""
    return _dropping([(peer, sick) if can_send else (sick, peer) for peer in peers], "")


def without_large_packets(
    sick: LinkEnd, peers: Sequence[LinkEnd], max_bytes: int = MAX_PACKET_BYTES
) -> AbstractContextManager[None]:
    """Drop larger packets in each direction without an ICMP error, as an MTU black hole does."""
    return _dropping(_both_ways(sick, peers), f"meta length > {max_bytes}")


def _both_ways(sick: LinkEnd, peers: Sequence[LinkEnd]) -> list[Direction]:
    return [direction for peer in peers for direction in ((sick, peer), (peer, sick))]


@contextmanager
def _dropping(directions: Sequence[Direction], condition: str) -> Iterator[None]:
    table = f"table ip fault_{uuid4().hex}"
    rules: dict[str, list[str]] = {}
    for sender, receiver in directions:
        rules.setdefault(receiver.space, []).append(f"ip saddr {sender.address} {condition} counter drop;")
    with ExitStack() as undo:
        for space, drops in rules.items():
            _nft(space, f"{table} {{ chain drops {{ type filter hook input priority 0; {' '.join(drops)} }}; }}")
            undo.callback(_nft, space, f"delete {table}")
        yield
        if not any(re.search("counter packets [1-9]", _nft(space, f"list {table}")) for space in rules):
            raise NotInjected(f"no packet was dropped in {', '.join(rules)}")


def _nft(space: str, commands: str) -> str:
    done = run(["ip", "netns", "exec", space, "nft", "-f", "-"], input=f"{commands}\n")
    if done.returncode:
        raise NotInjected(f"nft failed in the namespace {space}: {done.stderr.strip()}")
    return done.stdout
