"""A member's process under faults: it is recorded in the ledger, and its crashes are noticed."""

from __future__ import annotations

import os
import subprocess
import time
import urllib.request
from collections.abc import Callable, Sequence

from harness import REPOSITORY, disks
from harness.etcd_client import RpcFailed
from harness.ledger import ResourceLedger
from harness.processes import POLL_S, ServerProcess
from harness.products import Address

SERVING_TIMEOUT_S = 90.0
METRICS_TIMEOUT_S = 10.0
STOP_TIMEOUT_S = 10.0


class NotReady(Exception):
    """A server did not start serving in time. The message includes the end of its log."""


class NodeProcess(ServerProcess):
    """One member of the cluster under test. Faults may hit it in any state, even when it is down.

    ``flags`` are appended to ``command``, followed by ``address_flags`` once the member has moved.
    ``after_kill`` runs after a killed process has exited and before anything else touches its
    files. Under TLS, the SQL driver needs ``client_files``.
    """

    may_fork = False

    def __init__(self, address: Address, ledger: ResourceLedger) -> None:
        super().__init__(address, [])
        self.flags: Sequence[str] = ()
        self.address_flags: Sequence[str] = ()
        self.after_kill: Callable[[], object] = lambda: None
        self.client_files: dict[str, str] = {}
        self.is_witness = False  # it votes and serves no clients
        self.is_read_replica = False  # it serves only SQL, and does not vote
        self.is_founder = False  # it leaves an aged cluster before the clients start
        self.paused = False
        self.crashes: list[str] = []
        self._exit_expected = False
        self._ledger = ledger

    def full_command(self, command: Sequence[str]) -> list[str]:
        return super().full_command([*command, *["--witness"] * self.is_witness, *self.flags, *self.address_flags])

    def _launch(self, command: Sequence[str]) -> None:
        self.record_crash()
        super()._launch(command)
        self._exit_expected = False
        self._ledger.add_process(self.pid)

    def run_once(self, *flags: str, timeout_s: float) -> str:
        """Run the server with extra flags that make it exit, and return its output."""
        assert not self.running, f"{self.name} runs already"
        done = subprocess.run(
            [*self.full_command(self.command), *flags],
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
        """Record a crash if the process exited although the tester did not stop it."""
        if self.exit_code is not None and not self._exit_expected:
            self.crashes.append(f"ended with {self.exit_code}: {self.log_tail()}")
            self._exit_expected = True

    def is_serving(self, timeout_s: float = 1.0) -> bool:
        """Return whether the member serves a linearizable read or, as a witness or read replica, is healthy."""
        if self.is_witness or self.is_read_replica:
            return self._is_healthy(timeout_s)
        try:
            return self.client.revision(timeout_s=timeout_s) > 0
        except RpcFailed:
            return False

    def _is_healthy(self, timeout_s: float) -> bool:
        try:
            with urllib.request.urlopen(f"{self.address.metrics_url}/health", timeout=timeout_s) as response:
                return bool(response.status == 200)
        except OSError:
            return False

    def metric_total(self, name: str, *labels: str) -> float:
        """Return the sum of a metric's series that contain all of ``labels``; 0 if the member does not respond."""
        try:
            with urllib.request.urlopen(f"{self.address.metrics_url}/metrics", timeout=METRICS_TIMEOUT_S) as response:
                lines = response.read().decode().splitlines()
        except OSError:
            return 0.0
        series = (line for line in lines if line.startswith(name + "{") and all(label in line for label in labels))
        return sum(float(line.rpartition(" ")[2]) for line in series)

    def wait_serving(self, timeout_s: float = SERVING_TIMEOUT_S) -> None:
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
        """Send SIGKILL, wait for the process to exit, and run ``after_kill``."""
        if self.process is None:
            return
        self.record_crash()
        self._exit_expected = True
        super().kill()
        self._ledger.remove_process(self.pid)
        self.paused = False
        self.after_kill()

    def retire(self) -> None:
        """Kill the process of a member that may have stopped, such as a removed one. Its exit is no crash."""
        self._exit_expected = True
        self.kill()

    def terminate(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Send SIGTERM, or SIGKILL after the timeout, and return the exit code."""
        self._exit_expected = True
        try:
            super().terminate(timeout_s)
        except subprocess.TimeoutExpired:
            super().kill()
        self._ledger.remove_process(self.pid)
        return self.wait_exit()

    def pause(self, *, wait: bool = False) -> None:
        """Suspend the process if it runs. By default the nemesis does not wait for it to stop."""
        if self.running:
            self.paused = True
            super().pause(wait=wait)

    def resume(self) -> None:
        """Resume the process if it is paused."""
        if self.running and self.paused:
            super().resume()
        self.paused = False

    def erase_data(self) -> None:
        """Empty the data directory without removing it, since it may be a mount point."""
        disks.erase(self.address.data_dir)
