"""The demo's server processes on loopback, a gRPC client for them, and a write load."""

from __future__ import annotations

import itertools
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

import click

from dqlite_py.admin.remote.endpoints import ServerTarget
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection, fetch_members
from dqlite_py.lib.key_range import prefix_end
from dqlite_py.pb import kv_pb2, rpc_pb2

# --- the client -----------------------------------------------------------------------------------
CALL_TIMEOUT_S = 10.0


class DemoFailed(click.ClickException):
    """A demo step had an unexpected result. The demo exits with code 1."""


class DemoClient(ServerConnection):
    """A connection to one demo server, with the few calls that the demo repeats. Methods raise ServerCallFailed."""

    def __init__(self, address: str) -> None:
        super().__init__(ServerTarget(address), timeout_s=CALL_TIMEOUT_S)
        self.__enter__()  # the connection lives as long as its server's process

    def close(self) -> None:
        """Close the connection and every watch on it."""
        self.__exit__()

    def put(self, key: str, value: str, lease: int = 0, timeout_s: float = CALL_TIMEOUT_S) -> rpc_pb2.PutResponse:
        """Put one key."""
        request = rpc_pb2.PutRequest(key=key.encode(), value=value.encode(), lease=lease)
        return cast(rpc_pb2.PutResponse, self.call(request, timeout_s))

    def get(self, key: str) -> str | None:
        """Return a key's value with a linearizable read, or None if the key does not exist."""
        response = self.call(rpc_pb2.RangeRequest(key=key.encode()))
        return response.kvs[0].value.decode() if response.kvs else None

    def get_prefix(self, prefix: str, *, local: bool = False) -> dict[str, str]:
        """Read all keys under ``prefix``. With ``local``, the server does not consult the leader."""
        request = rpc_pb2.RangeRequest(key=prefix.encode(), range_end=prefix_end(prefix.encode()), serializable=local)
        return {one.key.decode(): one.value.decode() for one in self.call(request).kvs}

    def compare_and_swap(self, key: str, expected: str, value: str) -> bool:
        """Set ``key`` to ``value`` if its value is ``expected``. Return whether the swap happened."""
        compare = rpc_pb2.Compare(
            result=rpc_pb2.Compare.EQUAL, target=rpc_pb2.Compare.VALUE, key=key.encode(), value=expected.encode()
        )
        put = rpc_pb2.PutRequest(key=key.encode(), value=value.encode())
        success = rpc_pb2.RequestOp(request_put=put)
        return bool(self.call(rpc_pb2.TxnRequest(compare=[compare], success=[success])).succeeded)

    def members(self) -> list[rpc_pb2.Member]:
        """Return the member list, ordered by name."""
        return sorted(fetch_members([self.target])[1], key=lambda member: str(member.name))

    def status(self) -> rpc_pb2.StatusResponse:
        """Return this server's response to etcd's Status call, with its leader and Raft indexes."""
        return cast(rpc_pb2.StatusResponse, self.call(rpc_pb2.StatusRequest()))

    def watch(self, prefix: str, count: int) -> Iterator[kv_pb2.Event]:
        """Return the next ``count`` events under ``prefix``. The server has created the watch when this returns."""
        create = rpc_pb2.WatchCreateRequest(key=prefix.encode(), range_end=prefix_end(prefix.encode()))
        responses = self.call_streaming(rpc_pb2.WatchRequest(create_request=create), CALL_TIMEOUT_S)
        if not (first := next(responses)).created or first.canceled:
            raise DemoFailed(f"cannot watch {prefix}: {first.cancel_reason}")
        return itertools.islice((event for response in responses for event in response.events), count)


# --- processes ------------------------------------------------------------------------------------
READY_LOG_TEXT = b"ready to serve client requests"
READY_TIMEOUT_S = 120.0  # three servers may start and compile bytecode on a small board
STOP_TIMEOUT_S = 10.0
POLL_INTERVAL_S = 0.02
LOG_TAIL_LINES = 15
# Below the kernel's ephemeral ports, so that a killed server's port stays free.
PORT_RANGE = (13_000, 15_000)


@dataclass(frozen=True)
class ServerLayout:
    """The name, directory and ports of one demo server."""

    name: str
    directory: Path
    client_port: int
    peer_port: int
    metrics_port: int

    @property
    def client_address(self) -> str:
        """The ``host:port`` that clients connect to."""
        return f"127.0.0.1:{self.client_port}"

    @property
    def log_path(self) -> Path:
        """The path of the server's log file."""
        return self.directory / f"{self.name}.log"


# Builds the command line of one server, which is the same for its first start and a restart.
CommandBuilder = Callable[[ServerLayout, Sequence[ServerLayout]], list[str]]


def server_command(token: str, layout: ServerLayout, layouts: Sequence[ServerLayout]) -> list[str]:
    """Return the command line that starts the demo server described by ``layout``.

    The first server in ``layouts`` bootstraps the cluster, and the others join it.
    """
    first = layouts[0]
    flags = [
        f"--name={layout.name}",
        f"--data-dir={layout.directory / layout.name}",
        f"--listen-client-urls=http://{layout.client_address}",
        f"--listen-peer-urls=http://127.0.0.1:{layout.peer_port}",
        f"--listen-metrics-urls=http://127.0.0.1:{layout.metrics_port}",
        f"--token={token}",
        "--cluster-init" if layout is first else f"--server=http://{first.client_address}",
    ]
    return [sys.executable, "-m", "dqlite_py", "server", *flags]


def allocate_layouts(directory: Path, names: Sequence[str]) -> list[ServerLayout]:
    """Assign free ports and a data directory below ``directory`` to each named demo server."""
    ports = free_ports(3 * len(names))
    return [ServerLayout(name, directory, *ports[3 * number : 3 * number + 3]) for number, name in enumerate(names)]


def free_ports(count: int) -> list[int]:
    """Return distinct ports of 127.0.0.1 on which nothing listens at this moment."""
    ports: list[int] = []
    for port in random.SystemRandom().sample(range(*PORT_RANGE), k=PORT_RANGE[1] - PORT_RANGE[0]):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
        if len(ports) == count:
            return ports
    raise DemoFailed("no free ports on 127.0.0.1")


class DemoServer:
    """One server process and the demo's connection to it."""

    def __init__(self, layout: ServerLayout, command: list[str]) -> None:
        self.layout = layout
        self.name = layout.name
        self._command = command
        self._log_start = 0
        self._running: subprocess.Popen[bytes] | None = None
        self.client = DemoClient(layout.client_address)

    @property
    def pid(self) -> int:
        """The process id of the running server."""
        assert self._running is not None
        return self._running.pid

    def start(self) -> None:
        """Start the process. Use ``wait_ready`` to wait until it serves clients."""
        self._log_start = self.layout.log_path.stat().st_size if self.layout.log_path.exists() else 0
        with self.layout.log_path.open("ab") as log:
            self._running = subprocess.Popen(  # noqa: S603 - our own interpreter and arguments
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C reaches the demo only, which then stops them
            )

    def wait_ready(self) -> None:
        """Wait until the server logs that it is ready. Raises DemoFailed on exit or timeout."""
        assert self._running is not None
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        while READY_LOG_TEXT not in self._new_log():
            if self._running.poll() is not None:
                raise DemoFailed(f"{self.name} did not start{self._format_log_tail()}")
            if time.monotonic() > deadline_s:
                late = f"{self.name} is not ready after {READY_TIMEOUT_S:g} s"
                raise DemoFailed(f"{late}{self._format_log_tail()}")
            time.sleep(POLL_INTERVAL_S)
        self.client.close()
        self.client = DemoClient(self.layout.client_address)

    def kill(self) -> None:
        """Kill the process with SIGKILL, to simulate a crash."""
        assert self._running is not None
        self._running.kill()
        self._running.wait()

    def stop(self) -> int:
        """Stop the process with SIGTERM, or SIGKILL after a timeout, and return its exit code."""
        if self._running is None:
            return 0
        self._running.send_signal(signal.SIGTERM)
        try:
            return self._running.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()
            return -signal.SIGKILL

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self._running is not None and self._running.poll() is None

    def _format_log_tail(self) -> str:
        """Return the last lines that the server has logged since its start, for a message."""
        tail = "\n".join(self._new_log().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:])
        return f"; its last log lines:\n{tail}" if tail else "; its log is empty"

    def _new_log(self) -> bytes:
        with self.layout.log_path.open("rb") as log:
            log.seek(self._log_start)
            return log.read()


class DemoCluster:
    """The server processes of the demo."""

    def __init__(self, layouts: Sequence[ServerLayout], launch: CommandBuilder) -> None:
        self.processes = [DemoServer(layout, launch(layout, layouts)) for layout in layouts]

    @property
    def running(self) -> list[DemoServer]:
        """The servers that are currently running."""
        return [process for process in self.processes if process.is_running]

    def leader(self) -> DemoServer | None:
        """Return the server that reports itself as the leader, or None."""
        for process in self.running:
            status = process.client.status()
            if status.leader and status.leader == status.header.member_id:
                return process
        return None

    def stop_all(self) -> dict[str, int]:
        """Stop all running servers, and return their exit codes by server name. Never raises."""
        codes = {process.name: process.stop() for process in self.running}
        for process in self.processes:
            process.client.close()
        return codes


# --- a write load that continues through a failover -----------------------------------------------
WRITER_COUNT = 8
TOTAL_PUTS = 3000
KILL_AFTER_PUTS = 1000
LOAD_KEY_PREFIX = "demo/load/"
STALL_TIMEOUT_S = 30.0  # longest time without a single acknowledged write
BACKOFF_S = 0.02
# Short, so that the measured pause is the failover and not a put that hangs on the dead leader.
PUT_TIMEOUT_S = 1.0


@dataclass
class LoadResult:
    """The puts and timings that the demo's writers observed. Times are monotonic seconds."""

    acknowledged: dict[str, str] = field(default_factory=dict)
    unknown_outcomes: int = 0  # puts that got an error: they may or may not have happened
    began_s: float = 0.0
    ended_s: float = 0.0
    killed_s: float = 0.0
    # First acknowledgement of a put that was sent after the kill.
    recovered_s: float = 0.0

    @property
    def puts_per_s(self) -> float:
        """The acknowledged puts per second over the whole run, including the time of the failover."""
        return len(self.acknowledged) / (self.ended_s - self.began_s)

    @property
    def failover_pause_s(self) -> float:
        """Seconds for which writes were unavailable after the demo killed the leader.

        Only puts sent after the kill count. The pause ends when the first of them is acknowledged.
        """
        return self.recovered_s - self.killed_s


class WriteLoad:
    """The demo's write load: several threads that put keys concurrently.

    Every put uses a new key, and a failed put is never retried.
    """

    def __init__(self, targets: Sequence[str], progress: Callable[[int], None]) -> None:
        self._targets = list(targets)
        self._progress = progress  # called for each acknowledged put, from any thread
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self._in_flight = 0
        self._enough_to_kill = threading.Event()
        self.outcome = LoadResult()

    def run(self, kill: Callable[[], None]) -> LoadResult:
        """Write ``TOTAL_PUTS`` keys, and return the acknowledged puts and the timings.

        Partway through, call ``kill`` once to kill the leader. Raises DemoFailed if no put is
        acknowledged for ``STALL_TIMEOUT_S``.
        """
        self.outcome.began_s = time.monotonic()
        with ThreadPoolExecutor(WRITER_COUNT, thread_name_prefix="writer") as pool:
            writers = [pool.submit(self._write, number) for number in range(WRITER_COUNT)]
            if self._enough_to_kill.wait(STALL_TIMEOUT_S):
                kill()
                with self._lock:
                    self.outcome.killed_s = time.monotonic()
            for writer in writers:
                writer.result()
        self.outcome.ended_s = time.monotonic()
        return self.outcome

    def _write(self, first: int) -> None:
        servers = [DemoClient(target) for target in self._targets]
        chosen = first
        last_success_s = time.monotonic()
        try:
            while len(self.outcome.acknowledged) < TOTAL_PUTS:
                if time.monotonic() - last_success_s > STALL_TIMEOUT_S:
                    raise DemoFailed(f"no write was acknowledged for {STALL_TIMEOUT_S:g} s")
                if self._put_next(servers[chosen % len(servers)]):
                    last_success_s = time.monotonic()
                else:
                    chosen += 1
                    time.sleep(BACKOFF_S)
        finally:
            for server in servers:
                server.close()

    def _put_next(self, server: DemoClient) -> bool:
        """Put one more key; return whether it was acknowledged."""
        with self._lock:
            if len(self.outcome.acknowledged) + self._in_flight >= TOTAL_PUTS:
                return False  # the last puts are in flight; more are needed only if one fails
            self._in_flight += 1
        number = next(self._numbers)
        key, value = f"{LOAD_KEY_PREFIX}{number:06d}", f"value {number}"
        sent_s = time.monotonic()
        try:
            server.put(key, value, timeout_s=PUT_TIMEOUT_S)
        except ServerCallFailed:
            with self._lock:
                self._in_flight -= 1
                self.outcome.unknown_outcomes += 1
            return False
        self._acknowledged(key, value, sent_s, time.monotonic())
        return True

    def _acknowledged(self, key: str, value: str, sent_s: float, now_s: float) -> None:
        with self._lock:
            self._in_flight -= 1
            outcome = self.outcome
            outcome.acknowledged[key] = value
            if outcome.killed_s and not outcome.recovered_s and sent_s > outcome.killed_s:
                outcome.recovered_s = now_s
            if len(outcome.acknowledged) >= KILL_AFTER_PUTS:
                self._enough_to_kill.set()
        self._progress(1)
