"""A site's link to the outside, behind which there is one S3 server.

The switch of the machines becomes their router, at ``GATEWAY``. Its other side is a network namespace
with the address of ``S3_URL``, from which threads relay each connection to a port on the real machine's
loopback interface. The machines can reach nothing else.
"""

from __future__ import annotations

import ctypes
import os
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from harness.bucket import HOST, BucketServer
from harness.processes import eventually
from harness.systemd.machine import SystemdMachine
from harness.systemd.networks import GATEWAY

_ROUTER: Final = "192.0.2.1"
_S3: Final = ("192.0.2.2", 9000)
_PROXY_PORT: Final = 3128
S3_URL: Final = "http://{}:{}".format(*_S3)
PROXY_URL: Final = f"http://{GATEWAY}:{_PROXY_PORT}"
_CLONE_NEWNET: Final = 0x40000000
_CHUNK_BYTES: Final = 1 << 16
_DROP: Final = "table ip outage { chain drop_all { type filter hook prerouting priority 0; iifname wan drop; }; }"


class Uplink:
    """A context manager that connects ``machines``, which share a switch, to ``bucket``.

    Args:
        rate_mbit: the rate in each direction, which all machines share; 0 means no limit.
        is_proxied: whether the router forwards nothing, so that tinyproxy at ``PROXY_URL`` is the only way out.
    """

    def __init__(
        self, machines: Sequence[SystemdMachine], bucket: BucketServer, rate_mbit: float = 0, is_proxied: bool = False
    ) -> None:
        self._machines, self._bucket, self._rate_mbit, self._is_proxied = machines, bucket, rate_mbit, is_proxied
        self._router = machines[0].switch
        self._outside = f"{self._router}-outside"
        self._stack = ExitStack()
        self.proxy_log = machines[0].path.parent / "tinyproxy.log"

    def __enter__(self) -> Uplink:
        with ExitStack() as stack:
            subprocess.run(["ip", "netns", "add", self._outside], check=True)
            stack.callback(subprocess.run, ["ip", "netns", "del", self._outside], check=True)
            self._connect()
            stack.enter_context(_relay(_listen_in(self._outside), self._bucket.port))
            if self._is_proxied:
                stack.enter_context(self._proxy())
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def environment(self) -> dict[str, str]:
        """Return the variables that an operator of this site exports to reach the bucket."""
        own = self._bucket.environment()
        variables = {name: own[name] for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_DEFAULT_REGION")}
        variables["AWS_ENDPOINT_URL_S3"] = S3_URL
        if self._is_proxied:  # the usual exceptions for k3s, which do not name each member
            exceptions = "localhost,127.0.0.0/8,10.0.0.0/8"
            variables |= {"HTTP_PROXY": PROXY_URL, "HTTPS_PROXY": PROXY_URL, "NO_PROXY": exceptions}
        return variables

    def set_rate(self, rate_mbit: float) -> None:
        """Limit both directions to this rate, with a queue of 200 ms."""
        burst_bytes = max(16_000, int(rate_mbit * 2500))  # 20 ms, so that late timers do not lower the rate
        for space in (self._router, self._outside):
            _run(space, f"tc qdisc replace dev wan root tbf rate {rate_mbit}mbit burst {burst_bytes} latency 200ms")

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Silently drop all packets on the link until the block ends. The proxy stays reachable."""
        for space in (self._router, self._outside):
            _run(space, f"nft '{_DROP}'")
        try:
            yield
        finally:
            for space in (self._router, self._outside):
                _run(space, "nft delete table ip outage")

    def sent_bytes(self) -> int:
        """Return how many bytes have left the site, including the headers of packets."""
        return int(_run(self._router, "cat /sys/class/net/wan/statistics/tx_bytes"))

    def received_bytes(self) -> int:
        """Return how many bytes have entered the site, including the headers of packets."""
        return int(_run(self._router, "cat /sys/class/net/wan/statistics/rx_bytes"))

    def _connect(self) -> None:
        _run(
            self._router,
            f"""ip link add wan type veth peer name wan netns {self._outside}
            ip address replace {GATEWAY}/24 dev br0; ip address add {_ROUTER}/30 dev wan
            ip link set lo up; ip link set wan up
            echo {int(not self._is_proxied)} >/proc/sys/net/ipv4/ip_forward""",
        )
        _run(
            self._outside, f"ip address add {_S3[0]}/30 dev wan; ip link set wan up; ip route add default via {_ROUTER}"
        )
        for machine in self._machines:
            machine.configure_network(f"ip route replace default via {GATEWAY}")
        if self._rate_mbit:
            self.set_rate(self._rate_mbit)

    @contextmanager
    def _proxy(self) -> Iterator[None]:
        config = self.proxy_log.with_suffix(".conf")
        config.write_text(f"Listen {GATEWAY}\nPort {_PROXY_PORT}\nTimeout 600\nLogLevel Connect\n")
        with self.proxy_log.open("ab") as log:
            command = ["ip", "netns", "exec", self._router, "tinyproxy", "-d", "-c", str(config)]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            eventually(lambda: _run(self._router, f"ss -Hltn sport = {_PROXY_PORT}"), "tinyproxy listens")
            yield
        finally:
            process.kill()
            process.wait()


def _run(space: str, text: str) -> str:
    return subprocess.check_output(["ip", "netns", "exec", space, "sh", "-ec", text], text=True)


def _listen_in(space: str) -> socket.socket:
    """Return a socket that listens at the S3 server's address in another network namespace."""

    def listen() -> socket.socket:
        with open(f"/run/netns/{space}", "rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return socket.create_server(_S3)

    with ThreadPoolExecutor(1) as thread:  # only this thread changes its namespace, and it ends here
        return thread.submit(listen).result()


@contextmanager
def _relay(listener: socket.socket, port: int) -> Iterator[None]:
    """Connect each client of ``listener`` to a port on loopback, until the block ends."""
    connections: set[socket.socket] = set()

    def serve(client: socket.socket) -> None:
        # If the S3 server is down, the client sees a closed connection.
        with client, suppress(ConnectionRefusedError), socket.create_connection((HOST, port)) as server:
            connections.add(client)
            responses = threading.Thread(target=_copy, args=(server, client))
            responses.start()
            _copy(client, server)
            responses.join()
            connections.discard(client)

    def accept() -> None:
        with suppress(OSError):  # the listener was shut down
            while True:
                threads.append(threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True))
                threads[-1].start()

    threads = [threading.Thread(target=accept, daemon=True)]
    threads[0].start()
    try:
        yield
    finally:
        _shut_down(listener, socket.SHUT_RDWR)
        threads[0].join()
        listener.close()
        for connection in list(connections):
            _shut_down(connection, socket.SHUT_RDWR)
        for thread in threads:
            thread.join(10)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):  # either side may vanish, as on a real link
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while chunk := source.recv(_CHUNK_BYTES):
            target.sendall(chunk)
    _shut_down(target, socket.SHUT_WR)


def _shut_down(connection: socket.socket, direction: int) -> None:
    with suppress(OSError):  # it is closed already
        connection.shutdown(direction)
