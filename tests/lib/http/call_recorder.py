"""A ``CallObserver`` that records calls for tests."""

from __future__ import annotations

from collections import defaultdict

from dqlite_py.lib.http.grpc.service import Code, GrpcError


class CallRecorder:
    """Records gRPC calls, and maps every exception other than GrpcError to INTERNAL."""

    shutdown_error = GrpcError(Code.UNAVAILABLE, "server stopped")

    def __init__(self) -> None:
        self.calls_started: dict[str, int] = defaultdict(int)
        self.messages_received: dict[str, int] = defaultdict(int)
        self.messages_sent: dict[str, int] = defaultdict(int)
        self.finished: list[tuple[str, Code]] = []
        self.clients: set[str] = set()
        self.failures: list[tuple[str, str]] = []

    def to_grpc_error(self, path: str, error: Exception) -> GrpcError:
        if isinstance(error, GrpcError):
            return error
        self.failures.append((path, repr(error)))
        return GrpcError(Code.INTERNAL, f"broken: {error}")

    def on_call_finished(self, path: str, code: Code, taken_s: float, client: str) -> None:
        assert taken_s >= 0
        assert len(self.finished) < self.begun_in_sum
        self.finished.append((path, code))
        self.clients.add(client)

    @property
    def begun_in_sum(self) -> int:
        return sum(self.calls_started.values())
