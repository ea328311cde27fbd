"""Clusters of real server processes on loopback, with fault injection.

All waiting is done here, with deadlines, so that tests name what they wait for and never sleep.
Only processes started here are signalled, each by its pid.
"""

from __future__ import annotations

import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import IO, Any, TypeVar

import grpc

from dqlite_py.pb import rpc_pb2 as rpc
from harness import REPOSITORY, starter
from harness.etcd_client import EtcdClient, Login, RpcFailed
from harness.ports import free_ports
from harness.products import READY_TEXT, TOKEN, Address, Dqlite, Options, Product
from harness.proxy import PeerProxy

T = TypeVar("T")

POLL_S = 0.02
START_TIMEOUT_S = 120.0  # a start takes a second, or a minute on a loaded machine
WAIT_TIMEOUT_S = 60.0  # it only ends a wait that hangs, so it must suffice on a loaded machine
LOG_TAIL_BYTES = 3000


class WaitTimeout(AssertionError):
    """The condition that a test waited for did not become true before its deadline."""


def eventually(condition: Callable[[], T], what: str, timeout_s: float = WAIT_TIMEOUT_S, poll_s: float = POLL_S) -> T:
    """Poll ``condition`` and return its first true value. A failed etcd call counts as false."""
    deadline = time.monotonic() + timeout_s
    last: object = None
    while time.monotonic() < deadline:
        try:
            value = condition()
        except RpcFailed as error:
            last = error
        else:
            if value:
                return value
            last = value
        time.sleep(poll_s)
    raise WaitTimeout(f"{what}: not within {timeout_s} s; last seen: {last!r}")


class ServerProcess:
    """One member's process: its command line, the running process, and the log of each start.

    Changes to ``command``, ``launcher`` and ``environment`` take effect at the next start.
    """

    ready_text = READY_TEXT
    may_fork = True  # see harness.starter

    def __init__(self, address: Address, command: list[str]) -> None:
        self.address = address
        self.name = address.name
        self.command = command
        self.launcher: Sequence[str] = ()  # a program that execs the rest of the command line
        self.environment: dict[str, str] = {}  # added to that of this process
        self.credentials: grpc.ChannelCredentials | None = None  # None without TLS
        self.login: Login | None = None  # used by ``client`` if authentication is enabled
        self.process: subprocess.Popen[bytes] | starter.ForkedProcess | None = None
        self.started_s = 0.0
        self._starts = 0
        self._client: EtcdClient | None = None
        self._client_lock = threading.Lock()

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def running(self) -> bool:
        """Whether the process is alive, even if it is paused."""
        return self.process is not None and self.process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code of the latest start, or None unless it has exited."""
        return None if self.process is None else self.process.poll()

    @property
    def log_path(self) -> Path:
        """The log of the latest start: standard output and standard error."""
        return self.address.directory / f"log.{self._starts}"

    def log(self) -> bytes:
        return self.log_path.read_bytes()

    def log_tail(self) -> str:
        """Return the end of the latest log, or "" before the first start."""
        return self.log()[-LOG_TAIL_BYTES:].decode(errors="replace") if self.log_path.exists() else ""

    @property
    def client(self) -> EtcdClient:
        """A connection to this member, made on first use and reused across restarts and threads."""
        with self._client_lock:
            if self._client is None:
                self._client = self.connect(self.login)
            return self._client

    def connect(self, login: Login | None = None) -> EtcdClient:
        """Return a new connection, which the caller closes."""
        return EtcdClient(self.address.client, self.credentials, login)

    def full_command(self, command: Sequence[str]) -> list[str]:
        """Return ``command`` behind the launcher, in the member's network namespace."""
        namespace = [] if self.address.namespace is None else ["ip", "netns", "exec", self.address.namespace]
        return [*self.launcher, *namespace, *command]

    def start(self, *, wait: bool = True, command: list[str] | None = None) -> None:
        """Start the process. With ``wait``, return only after it has logged that it is ready."""
        assert not self.running, f"{self.name} runs already"
        self._launch(command or self.command)
        if wait:
            self.wait_ready()
            if self._client is not None:
                self._client.wait_connected(WAIT_TIMEOUT_S)

    def _launch(self, command: Sequence[str]) -> None:
        self.address.directory.mkdir(parents=True, exist_ok=True)
        self._starts += 1
        self.started_s = time.monotonic()
        with self.log_path.open("wb") as log:
            self.process = starter.start(self.full_command(command), log, self.environment, may_fork=self.may_fork)

    def wait_ready(self, timeout_s: float = START_TIMEOUT_S) -> float:
        """Return the seconds from start to the ready line; raise if the process ends before."""
        return self.wait_log(self.ready_text, timeout_s) - self.started_s

    def wait_log(self, text: bytes, timeout_s: float = START_TIMEOUT_S) -> float:
        """Return the monotonic time at which ``text`` was first seen in the latest log."""
        deadline = time.monotonic() + timeout_s
        while True:
            ended = not self.running
            if text in self.log():
                return time.monotonic()
            if ended:
                raise WaitTimeout(f"{self.name} ended with {self.exit_code} before {text!r}:\n{self.log_tail()}")
            if time.monotonic() > deadline:
                raise WaitTimeout(f"{self.name}: no {text!r} within {timeout_s} s:\n{self.log_tail()}")
            time.sleep(POLL_S / 4)

    def wait_exit(self, timeout_s: float = WAIT_TIMEOUT_S) -> int:
        """Return the exit code."""
        assert self.process is not None
        return self.process.wait(timeout_s)

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has exited."""
        assert self.process is not None
        self.process.kill()
        self.process.wait(WAIT_TIMEOUT_S)

    def kill_after(self, seconds: float) -> None:
        """Send SIGKILL after ``seconds``, whatever the process is doing, unless it has exited."""
        assert self.process is not None
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(seconds)
        self.kill()

    def terminate(self, timeout_s: float = WAIT_TIMEOUT_S) -> int:
        """Send SIGTERM, and return the exit code."""
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(timeout_s)

    def pause(self, *, wait: bool = True) -> None:
        """Send SIGSTOP. With ``wait``, return only after the process has stopped."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)
        if wait:
            eventually(lambda: _state(self.pid) == "T", f"{self.name} paused")

    def resume(self) -> None:
        """Send SIGCONT."""
        assert self.process is not None
        self.process.send_signal(signal.SIGCONT)

    def pause_for(self, seconds: float) -> None:
        """Suspend the process for ``seconds``."""
        assert self.process is not None
        self.pause()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(seconds)
        self.resume()

    def restart(self, *, wait: bool = True) -> None:
        """Start again with the same command line; kill first if still running."""
        if self.running:
            self.kill()
        self.start(wait=wait)

    def hang_up(self) -> None:
        """Close the client connection. The next use opens a new one."""
        with self._client_lock:
            if self._client is not None:
                self._client.close()
                self._client = None

    def close(self) -> None:
        """Kill the process if it runs and close the client connection."""
        self.hang_up()
        if self.running:
            self.kill()


def _state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def addresses(count: int, directory: Path, *, proxied: bool) -> list[Address]:
    """Return the names, directories and free ports for ``count`` new members."""
    ports = free_ports()
    result = []
    for number in range(1, count + 1):
        real_peer_port = next(ports)
        result.append(
            Address(
                name=f"n{number}",
                directory=directory / f"n{number}",
                client_port=next(ports),
                peer_port=next(ports) if proxied else real_peer_port,
                real_peer_port=real_peer_port,
                metrics_port=next(ports),
            )
        )
    return result


class Cluster:
    """A cluster of server processes of one product. As a context manager, it always kills them."""

    def __init__(
        self,
        product: Product | None = None,
        size: int = 3,
        *,
        options: Options | None = None,
        proxied: bool = False,
        directory: Path | None = None,
        secret: str = TOKEN,
    ) -> None:
        self.product = product or Dqlite()
        self.options = options or Options()
        self._scratch: tempfile.TemporaryDirectory[str] | None = None
        if directory is None:
            self._scratch = tempfile.TemporaryDirectory(prefix="dqlite-kit-")
            directory = Path(self._scratch.name)
        self.directory = directory
        everyone = addresses(size, directory, proxied=proxied)
        self.members = [
            ServerProcess(own, self.product.command(own, everyone, self.options, secret)) for own in everyone
        ]
        self.proxy: PeerProxy | None = None
        if proxied:
            self.proxy = PeerProxy(self.pids)
            for own in everyone:
                self.proxy.add(own.name, own.peer_port, own.real_peer_port)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close(failed=kind is not None)

    def __getitem__(self, name: str) -> ServerProcess:
        return next(member for member in self.members if member.name == name)

    def pids(self) -> dict[str, int]:
        """Return the process ids of the members that run."""
        return {member.name: member.pid for member in self.members if member.running}

    def start(self) -> Cluster:
        """Start every member, and wait until all are voters, serve requests and agree on a leader.

        All start together, so that a joining member is mostly initialized when the first is ready.
        """
        for member in self.members:
            member.start(wait=False)
        for member in self.members:
            member.wait_ready()
        self.wait_voters()
        self.wait_leader()
        return self

    def wait_voters(self, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Wait until every running member serves linearizable reads, which learners reject."""
        for member in self.running():
            eventually(lambda member=member: member.client.revision(), f"{member.name} votes", timeout_s)

    @property
    def endpoints(self) -> list[str]:
        return [member.address.client for member in self.members]

    def running(self) -> list[ServerProcess]:
        return [member for member in self.members if member.running]

    def leader(self, among: Sequence[ServerProcess] | None = None) -> ServerProcess | None:
        """Return the member that all of ``among`` (default: all running) name as leader."""
        by_id: dict[int, ServerProcess] = {}
        named = set()
        for member in among or self.running():
            status = member.client.status(timeout_s=1.0)
            by_id[status.header.member_id] = member
            named.add(status.leader)
        return by_id.get(named.pop()) if len(named) == 1 else None

    def wait_leader(
        self, among: Sequence[ServerProcess] | None = None, timeout_s: float = WAIT_TIMEOUT_S
    ) -> ServerProcess:
        """Return the leader once all of ``among`` (default: all running) agree on it."""
        leader = eventually(lambda: self.leader(among), "agreement on a leader", timeout_s)
        assert leader is not None
        return leader

    def move_leader_to(self, member: ServerProcess) -> None:
        """Transfer the leadership to ``member``."""

        def leads() -> bool:
            leader = self.wait_leader()
            if leader is not member:  # Raft abandons a transfer that takes an election timeout
                leader.client.call(rpc.MoveLeaderRequest(targetID=member.client.status().header.member_id))
            return leader is member

        eventually(leads, f"{member.name} leads")

    def wait_same_revision(self, timeout_s: float = WAIT_TIMEOUT_S) -> int:
        """Wait until all running members have applied the latest revision, and return it."""

        def level() -> int:
            members = self.running()
            newest = max(member.client.revision() for member in members)
            here = [member.client.revision(serializable=True) for member in members]
            return newest if all(revision == newest for revision in here) else 0

        return eventually(level, "all members at one revision", timeout_s)

    def isolate(self, member: ServerProcess) -> None:
        """Cut a member off from all others; clients still reach it."""
        assert self.proxy is not None, "only a proxied cluster can be partitioned"
        self.proxy.isolate(member.name, [other.name for other in self.members if other is not member])

    def heal(self) -> None:
        """End every partition, stall and delay."""
        assert self.proxy is not None
        self.proxy.heal()

    def close(self, *, failed: bool = False) -> None:
        """Kill everything; when the test failed print the end of each log."""
        for member in self.members:
            with suppress(ProcessLookupError):
                member.close()
            if failed and member.log_path.exists():
                tail = member.log()[-4000:].decode(errors="replace")
                print(f"--- {member.name}, end of its log ---\n{tail}")
        if self.proxy is not None:
            self.proxy.close()
            self.proxy = None
        if self._scratch is not None:
            self._scratch.cleanup()


def run(command: Sequence[str], timeout_s: float = START_TIMEOUT_S, **more: Any) -> subprocess.CompletedProcess[str]:
    """Run a command to its end and return its output; never raises for an exit code."""
    return subprocess.run(
        list(command), capture_output=True, text=True, timeout=timeout_s, cwd=REPOSITORY, check=False, **more
    )


def spawn(command: Sequence[str], output: IO[bytes]) -> subprocess.Popen[bytes]:
    """Start a command with its output in a file; the caller ends it."""
    return subprocess.Popen(list(command), stdin=subprocess.DEVNULL, stdout=output, stderr=output)
