"""Startup of three members of this server and one real etcd, as a ``ServerPair``."""

from __future__ import annotations

from types import TracebackType

from harness.processes import Cluster
from harness.products import OLDER_ETCD, Etcd, EtcdVersion, Options, under_test
from tests.interop.differential.pair import ServerPair
from tests.interop.differential.side import Side


class Servers:
    """A context manager for both clusters. Each call of ``pair`` starts new servers."""

    def __init__(self, version: EtcdVersion = OLDER_ETCD, size: int = 3) -> None:
        self.version = version
        # When 3.5.1 is itself under test, it has one member. Its other members skip the ranges of a
        # transaction, so they diverge if a range fails after a put.
        self._size = 1 if under_test().name == "etcd" else size
        self._clusters: list[Cluster] = []
        self._sides: list[Side] = []

    def __enter__(self) -> Servers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def pair(self) -> ServerPair:
        """Stop any running servers, and return a pair of new, empty ones."""
        self.close()
        options = Options(extra=("--bcrypt-cost=4",))  # keep password hashing fast
        self._clusters = [
            Cluster(under_test(), self._size, options=options),
            Cluster(Etcd(self.version), 1, options=options),
        ]
        for cluster in self._clusters:
            cluster.start()
        ours, theirs = self._clusters
        later = under_test().name != "etcd"
        self._sides = [
            Side("ours", ours.endpoints, streams_ranges=later),
            Side("etcd", theirs.endpoints, streams_ranges=self.version != OLDER_ETCD),
        ]
        return ServerPair(*self._sides, self.version)

    def close(self) -> None:
        """Stop the servers."""
        for side in self._sides:
            side.close()
        for cluster in self._clusters:
            cluster.close()
        self._sides, self._clusters = [], []
