"""A register that is written and read continuously, to detect stale linearizable reads.

The check uses the mod revision, which only grows: a put with an unknown outcome may take effect
late and restore an older value, but never an older revision.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence

from harness.etcd_client import EtcdClient, RpcFailed
from harness.processes import WAIT_TIMEOUT_S, ServerProcess, eventually

KEY = b"register"
CALL_TIMEOUT_S = 2.0


class Readers:
    """Threads that read the register linearizably through each member, and check each result.

    Use it as a context manager. Leaving it stops the threads, and fails if any read was stale.
    """

    def __init__(self, members: Sequence[ServerProcess], per_member: int = 2) -> None:
        self.answered = {member.name: 0 for member in members}
        self._acknowledged = 0
        self._stale: list[str] = []
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._read, args=(member.name, member.client))
            for member in members
            for _ in range(per_member)
        ]

    def __enter__(self) -> Readers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        assert not self._stale, self._stale

    def put(self, client: EtcdClient) -> None:
        """Write the register, and record the revision once the write is acknowledged."""
        revision = client.put(KEY, b"", timeout_s=CALL_TIMEOUT_S).header.revision
        self._acknowledged = max(self._acknowledged, revision)

    def _read(self, name: str, client: EtcdClient) -> None:
        while not self._stop.is_set():
            floor = self._acknowledged
            try:
                answer = client.range(KEY, timeout_s=CALL_TIMEOUT_S)
            except RpcFailed:
                self._stop.wait(0.01)
                continue
            found = answer.kvs[0].mod_revision if answer.kvs else 0
            if found < floor or answer.header.revision < floor:
                self._stale.append(f"{name} answered revision {found}, {floor} was acknowledged")
            self.answered[name] += 1

    def wait_for_reads(self, member: ServerProcess, more: int = 20, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Wait until ``member`` has served ``more`` further reads."""
        target = self.answered[member.name] + more
        eventually(
            lambda: self.answered[member.name] >= target, f"{more} more reads answered by {member.name}", timeout_s
        )
