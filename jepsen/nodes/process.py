"""One server process, which is started, killed, paused and restarted by its process id."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import grpc

from harness import REPOSITORY
from harness.etcd_client import EtcdClient, Login, RpcFailed
from harness.ledger import ResourceLedger
from jepsen.nodes.address import Address

READY_TIMEOUT_S = 90.0
STOP_TIMEOUT_S = 10.0
POLL_S = 0.03
LOG_TAIL_BYTES = 3000


class NotReady(Exception):
    """A server did not start serving in time. The message includes the end of its log."""


class NodeProcess:
    """One member of the cluster under test.

    ``flags`` are appended to ``command``, followed by ``address_flags`` once the member has moved.
    ``after_kill`` runs after a killed process has exited and before anything else touches its
    files. Under TLS, gRPC clients need ``credentials`` and the SQL driver needs ``client_files``.
    If authentication is enabled, the tester itself uses ``login``.
    """

    def __init__(self, address: Address, ledger: ResourceLedger) -> None:
        self.address = address
        self.name = address.name
        self.launcher: Sequence[str] = ()  # a program that execs the rest of the command line
        self.command: Sequence[str] = ()
        self.flags: Sequence[str] = ()
        self.address_flags: Sequence[str] = ()
        self.environment: dict[str, str] = {}
        self.after_kill: Callable[[], object] = lambda: None
        self.credentials: grpc.ChannelCredentials | None = None
        self.client_files: dict[str, str] = {}
        self.login: Login | None = None
        self.is_witness = False  # it votes and serves no clients
        self.paused = False
        self.starts = 0
        self.crashes: list[str] = []
        self._killed = False
        self._ledger = ledger
        self._process: subprocess.Popen[bytes] | None = None
        self._client: EtcdClient | None = None
        self._lock = threading.Lock()

    @property
    def running(self) -> bool:
        """Whether the process is alive, even if it is paused."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The id of the process."""
        assert self._process is not None
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code of the last start, None while it runs."""
        return None if self._process is None else self._process.poll()

    @property
    def log_path(self) -> Path:
        """The log of the latest start."""
        return self.address.directory / f"log.{self.starts}"

    def log_tail(self) -> str:
        """Return the end of the latest log."""
        if not self.log_path.exists():
            return ""
        return self.log_path.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace")

    @property
    def client(self) -> EtcdClient:
        """The tester's own client of this member, which is reused across restarts."""
        with self._lock:
            if self._client is None:
                self._client = self.connect(self.login)
            return self._client

    def connect(self, login: Login | None = None) -> EtcdClient:
        """Return a new connection, which the caller closes."""
        return EtcdClient(self.address.client, self.credentials, login)

    def start(self, more: Mapping[str, str] | None = None) -> None:
        """Start the process without waiting for it to serve."""
        assert not self.running, f"{self.name} runs already"
        self.record_crash()
        self.address.directory.mkdir(parents=True, exist_ok=True)
        self.starts += 1
        with self.log_path.open("wb") as log:
            self._process = subprocess.Popen(
                self._full_command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=REPOSITORY,
                env={**os.environ, **self.environment, **(more or {})},
            )
        self._killed = False
        self._ledger.add_process(self._process.pid)

    def _full_command(self) -> list[str]:
        command = [*self.command, *["--witness"] * self.is_witness, *self.flags, *self.address_flags]
        if self.address.namespace is None:
            return [*self.launcher, *command]
        return [*self.launcher, "ip", "netns", "exec", self.address.namespace, *command]

    def run_once(self, *flags: str, timeout_s: float) -> str:
        """Run the server with extra flags that make it exit, and return its output."""
        assert not self.running, f"{self.name} runs already"
        done = subprocess.run(
            [*self._full_command(), *flags],
            cwd=REPOSITORY,
            env={**os.environ, **self.environment},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        return done.stdout

    def record_crash(self) -> None:
        """Record a crash if the process exited without being asked to."""
        if self._process is not None and self.exit_code is not None and not self._killed:
            self.crashes.append(f"ended with {self.exit_code}: {self.log_tail()}")
            self._killed = True

    def is_serving(self, timeout_s: float = 1.0) -> bool:
        """Return whether the member serves a linearizable read or, as a witness, is healthy."""
        if self.is_witness:
            return self._is_healthy(timeout_s)
        try:
            return self.client.revision(timeout_s=timeout_s) > 0
        except RpcFailed:
            return False

    def _is_healthy(self, timeout_s: float) -> bool:
        url = f"http://{self.address.host}:{self.address.metrics_port}/health"
        try:
            with urllib.request.urlopen(url, timeout=timeout_s) as answer:
                return bool(answer.status == 200)
        except OSError:
            return False

    def wait_ready(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until the member serves linearizable reads. Raises NotReady."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if not self.running:
                raise NotReady(f"{self.name} ended with {self.exit_code}:\n{self.log_tail()}")
            if self.is_serving():
                return
            time.sleep(POLL_S)
        raise NotReady(f"{self.name}: not ready in {timeout_s} s:\n{self.log_tail()}")

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self._process is None:
            return
        self.record_crash()
        self._killed = True
        self._process.kill()
        self._process.wait(STOP_TIMEOUT_S)
        self._ledger.remove_process(self._process.pid)
        self.paused = False
        self.after_kill()

    def erase_data(self) -> None:
        """Empty the data directory without removing it, since it may be a mount point."""
        for path in self.address.data_dir.iterdir():
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()

    def retire(self) -> None:
        """Kill the process of a removed member. An earlier exit does not count as a crash."""
        self._killed = True
        self.kill()

    def terminate(self) -> int:
        """Send SIGTERM, or SIGKILL after a timeout, and return the exit code."""
        assert self._process is not None
        self._killed = True
        self._process.terminate()
        try:
            code = self._process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            code = self._process.wait(STOP_TIMEOUT_S)
        self._ledger.remove_process(self._process.pid)
        return code

    def pause(self) -> None:
        """Suspend the process with SIGSTOP."""
        if self.running:
            self.paused = True
            os.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process with SIGCONT."""
        if self.running and self.paused:
            os.kill(self.pid, signal.SIGCONT)
        self.paused = False

    def close(self) -> None:
        """Kill the process if it runs and close the connection."""
        with self._lock:
            if self._client is not None:
                self._client.close()
                self._client = None
        if self.running:
            self.kill()
