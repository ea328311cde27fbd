"""A ``CallObserver`` that records calls for tests."""

from __future__ import annotations

from collections import defaultdict

from dqlite_py.http.grpc.service import Code, Refused


class NotedCalls:
    """Records gRPC calls, and maps every exception other than GrpcError to INTERNAL."""

    stopped = Refused(Code.UNAVAILABLE, "server stopped")

    def __init__(self) -> None:
        self.begun: dict[str, int] = defaultdict(int)
        self.received: dict[str, int] = defaultdict(int)
        self.sent: dict[str, int] = defaultdict(int)
        self.finished: list[tuple[str, Code]] = []
        self.clients: set[str] = set()
        self.failures: list[tuple[str, str]] = []

    def refusal(self, path: str, error: Exception) -> Refused:
        if isinstance(error, Refused):
            return error
        self.failures.append((path, repr(error)))
        return Refused(Code.INTERNAL, f"broken: {error}")

    def handled(self, path: str, code: Code, taken_s: float, client: str) -> None:
        assert taken_s >= 0
        assert len(self.finished) < self.begun_in_sum
        self.finished.append((path, code))
        self.clients.add(client)

    @property
    def begun_in_sum(self) -> int:
        return sum(self.begun.values())
