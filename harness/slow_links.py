"""Links that delay and lose packets between machines, for kernels without netem.

A separate process forwards each packet from one machine's TUN device to another's, so TCP
experiences real losses, retransmissions and a shrinking window. Only namespaces that the caller
created are changed.
"""

from __future__ import annotations

import fcntl
import heapq
import os
import random
import select
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from types import TracebackType
from typing import Final, NamedTuple

from harness import REPOSITORY

_TUNSETIFF: Final = 0x400454CA
_PACKETS_ONLY: Final = 0x0001 | 0x1000  # IFF_TUN without a header before each packet
_PACKET_BYTES_MAX: Final = 65_536
_QUEUE_PACKETS_MAX: Final = 20_000
_PACKETS_PER_READ: Final = 64
_READY: Final = "ready"


class LinkEnd(NamedTuple):
    """One machine: its network namespace, and its address there."""

    space: str
    address: str


def why_no_slow_links() -> str:
    """Return why slow links cannot be created here, or "" if they can."""
    return "" if os.access("/dev/net/tun", os.R_OK | os.W_OK) else "no /dev/net/tun for this user"


class SlowLinks:
    """A context manager that routes all packets between ``ends`` over equally slow, lossy links.

    Args:
        ends: at most 16 machines.
        seed: determines which packets are lost.
    """

    def __init__(self, ends: Sequence[LinkEnd], seed: int = 1) -> None:
        words = [f"{end.space}={end.address}" for end in ends]
        self._command = [sys.executable, "-m", "harness.slow_links", str(seed), *words]

    def __enter__(self) -> SlowLinks:
        self._process = subprocess.Popen(
            self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=REPOSITORY
        )
        self._heard()
        return self

    def _heard(self) -> None:
        assert self._process.stdout is not None
        if self._process.stdout.readline().strip() != _READY:
            raise RuntimeError("the links between machines could not be made")

    def be(self, delay_ms: float, loss_percent: float = 0.0, cut: Sequence[str] = ()) -> None:
        """Set the links' delay and loss rate, and disconnect the addresses in ``cut``."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{delay_ms} {loss_percent} {','.join(cut)}\n")
        self._process.stdin.flush()
        self._heard()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._process.kill()
        self._process.communicate()


def _tunnel(number: int, own: LinkEnd, ends: Sequence[LinkEnd]) -> int:
    """Create a TUN device in the machine ``own``, and route all other machines through it."""
    device = f"dq{os.getpid() % 1_000_000}x{number}"
    tunnel = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tunnel, _TUNSETIFF, struct.pack("16sH22x", device.encode(), _PACKETS_ONLY))
    inside = ("ip", "-n", own.space)
    commands = [["ip", "link", "set", device, "netns", own.space]]
    commands.append([*inside, "link", "set", device, "txqueuelen", "10000", "up"])
    for other in ends:
        if other != own:
            route = ["route", "add", f"{other.address}/32", "dev", device, "src", own.address]
            commands.append([*inside, *route])
    for command in commands:
        subprocess.run(command, check=True)
    return tunnel


class _Switch:
    """Forwards packets between TUN devices until its standard input ends."""

    def __init__(self, ends: Sequence[LinkEnd], seed: int) -> None:
        self._random = random.Random(seed)
        self._tunnels = {socket.inet_aton(end.address): _tunnel(number, end, ends) for number, end in enumerate(ends)}
        self._delay_s = self._loss = 0.0
        self._cut: set[bytes] = set()
        self._under_way: list[tuple[float, int, int, bytes]] = []
        self._carried = 0

    def _take(self, tunnel: int) -> None:
        for _ in range(_PACKETS_PER_READ):
            try:
                packet = os.read(tunnel, _PACKET_BYTES_MAX)
            except BlockingIOError:
                return
            source, target = packet[12:16], packet[16:20]
            if target not in self._tunnels or source in self._cut or target in self._cut:
                continue
            if self._random.random() < self._loss or len(self._under_way) > _QUEUE_PACKETS_MAX:
                continue
            self._carried += 1  # packets due at the same time keep their order
            due_s = time.monotonic() + self._delay_s
            heapq.heappush(self._under_way, (due_s, self._carried, self._tunnels[target], packet))

    def _pass_on(self) -> float | None:
        """Deliver the packets that are due; return the time until the next one is."""
        waiting = self._under_way
        while waiting:
            left_s = waiting[0][0] - time.monotonic()
            if left_s > 0:
                return left_s
            _, _, tunnel, packet = heapq.heappop(waiting)
            os.write(tunnel, packet)
        return None

    def run(self) -> None:
        orders = sys.stdin.fileno()
        poll = select.epoll()
        for readable in (orders, *self._tunnels.values()):
            poll.register(readable, select.EPOLLIN)
        print(_READY, flush=True)
        while True:
            for ready, _ in poll.poll(self._pass_on()):
                if ready != orders:
                    self._take(ready)
                elif not (order := os.read(orders, 4096)):
                    return
                else:
                    delay_ms, loss_percent, cut = order.decode().removesuffix("\n").split(" ")
                    self._delay_s, self._loss = float(delay_ms) / 1e3, float(loss_percent) / 100
                    self._cut = {socket.inet_aton(one) for one in cut.split(",") if one}
                    print(_READY, flush=True)


if __name__ == "__main__":
    _Switch([LinkEnd(*word.split("=")) for word in sys.argv[2:]], int(sys.argv[1])).run()
