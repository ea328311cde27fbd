"""Clients that write continuously, record each outcome, and verify the cluster afterwards."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from harness.etcd_client import EtcdClient, RpcFailed, prefix_end
from harness.processes import WAIT_TIMEOUT_S, Cluster, eventually

CALL_TIMEOUT_S = 3.0
PAGE_KEYS = 5_000


@dataclass
class WriteOutcomes:
    """The outcomes of writes as the clients saw them: acknowledged, unknown or rejected."""

    acknowledged: dict[bytes, tuple[bytes, int]] = field(default_factory=dict)
    unknown: dict[bytes, bytes] = field(default_factory=dict)
    refused: dict[bytes, str] = field(default_factory=dict)


class Writers:
    """``count`` threads, each putting new keys below ``prefix`` through one member after another.

    A context manager: leaving it stops the threads and waits for them.
    """

    def __init__(self, cluster: Cluster, prefix: bytes, count: int = 8, value_bytes: int = 16):
        self.prefix = prefix
        self.outcomes = WriteOutcomes()
        self._clients = [member.client for member in cluster.members]
        self._value_bytes = value_bytes
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self._failures: list[BaseException] = []
        self._threads = [
            threading.Thread(target=self._guarded, args=(number,), name=f"writer-{number}") for number in range(count)
        ]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        for failure in self._failures:
            raise failure

    def _guarded(self, number: int) -> None:
        try:
            self._write(number)
        except BaseException as failure:
            self._failures.append(failure)

    def _write(self, number: int) -> None:
        turn = number
        while not self._stop.is_set():
            client = self._clients[turn % len(self._clients)]
            key = self.prefix + b"%d/%06d" % (number, turn)
            value = (b"%d:%d;" % (number, turn)).ljust(self._value_bytes, b".")
            turn += 1
            try:
                answer = client.put(key, value, timeout_s=CALL_TIMEOUT_S)
            except RpcFailed as error:
                self._note_refusal(key, value, error)
                # A member that is down fails at once, and a spinning client would starve the rest.
                self._stop.wait(0.02)
            else:
                with self._lock:
                    self.outcomes.acknowledged[key] = (value, answer.header.revision)

    def _note_refusal(self, key: bytes, value: bytes, error: RpcFailed) -> None:
        with self._lock:
            if error.outcome_unknown:
                self.outcomes.unknown[key] = value
            else:
                self.outcomes.refused[key] = str(error)

    def wait_for(self, more: int, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Wait until ``more`` further writes have been acknowledged."""
        target = len(self.outcomes.acknowledged) + more
        eventually(
            lambda: len(self.outcomes.acknowledged) >= target or bool(self._failures),
            f"{more} more acknowledged writes",
            timeout_s,
        )


def read_all(client: EtcdClient, prefix: bytes, *, serializable: bool) -> dict[bytes, Any]:
    """Return every key below ``prefix`` at one revision, in pages."""
    found: dict[bytes, Any] = {}
    start, end, revision = prefix, prefix_end(prefix), 0
    while True:
        page = client.range(start, end, limit=PAGE_KEYS, revision=revision, serializable=serializable)
        revision = revision or page.header.revision
        found.update((kv.key, kv) for kv in page.kvs)
        if not page.more:
            return found
        start = page.kvs[-1].key + b"\0"


def assert_writes_durable(outcomes: WriteOutcomes, prefix: bytes, clients: Sequence[EtcdClient]) -> None:
    """Assert that every member has all acknowledged writes, and none that was rejected."""
    for client in clients:
        found = read_all(client, prefix, serializable=True)
        lost = [key for key in outcomes.acknowledged if key not in found]
        assert not lost, f"{client.address} lost {len(lost)} acknowledged writes: {lost[:5]}"
        for key, (value, revision) in outcomes.acknowledged.items():
            kv = found[key]
            assert (kv.value, kv.mod_revision) == (value, revision), (client.address, key)
        for key in found.keys() - outcomes.acknowledged.keys():
            assert key in outcomes.unknown, (client.address, key, outcomes.refused.get(key))


def assert_same_hash(cluster: Cluster) -> None:
    """Assert that all members have the same hash at the same revision."""
    cluster.wait_same_revision()
    answers = [member.client.hash_kv() for member in cluster.members]
    hashes = {(answer.hash, answer.header.revision, answer.compact_revision) for answer in answers}
    assert len(hashes) == 1, hashes
