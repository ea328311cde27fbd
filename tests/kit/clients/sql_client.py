"""A plain client of dqlite.v1.SQL, one channel to one member."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from dqlite_py.pb import sql_pb2 as pb
from harness.etcd_client import CHANNEL_OPTIONS, TIMEOUT_S, Stream, to_rpc_failed
from tests.kit.simulation.sql_cluster import plain, statement

SERVICE = pb.DESCRIPTOR.services_by_name["SQL"]


class SqlClient:
    """A grpcio client of the SQL service. Each call raises for a status other than OK."""

    def __init__(self, address: str, token: str | None = None) -> None:
        self._channel = grpc.insecure_channel(address, options=CHANNEL_OPTIONS)
        self._metadata = () if token is None else (("token", token),)

    def close(self) -> None:
        self._channel.close()

    def call(self, name: str, request: Any) -> Any:
        """Make a unary call."""
        response = GetMessageClass(SERVICE.methods_by_name[name].output_type)
        try:
            answer = self._channel.unary_unary(f"/{SERVICE.full_name}/{name}")(
                request.SerializeToString(), timeout=TIMEOUT_S, metadata=self._metadata
            )
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None
        return response.FromString(answer)

    def stream(self, name: str, request: Any) -> Iterator[Any]:
        """Make a server-streaming call, and yield its responses."""
        response = GetMessageClass(SERVICE.methods_by_name[name].output_type)
        try:
            for answer in self._channel.unary_stream(f"/{SERVICE.full_name}/{name}")(
                request.SerializeToString(), timeout=TIMEOUT_S, metadata=self._metadata
            ):
                yield response.FromString(answer)
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None

    def transact(self, requests: Iterator[pb.TransactRequest]) -> Iterator[pb.TransactResponse]:
        """Run an interactive transaction with ``requests``, and yield its responses."""
        return self.bidi_stream("Transact", requests)

    def bidi_stream(self, name: str, requests: Iterator[Any]) -> Iterator[Any]:
        """Make a bidirectional streaming call, and yield its responses."""
        try:
            yield from self._bidi_stub(name)(requests, timeout=TIMEOUT_S, metadata=self._metadata)
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None

    def open_stream(self, name: str, timeout_s: float = 120.0) -> Stream:
        """Start a bidirectional call that stays open until the caller cancels it."""
        return Stream(self._bidi_stub(name), timeout_s, dict(self._metadata).get("token", ""))

    def _bidi_stub(self, name: str) -> Any:
        return self._channel.stream_stream(
            f"/{SERVICE.full_name}/{name}",
            request_serializer=lambda request: request.SerializeToString(),
            response_deserializer=GetMessageClass(SERVICE.methods_by_name[name].output_type).FromString,
        )

    def execute(self, database: str, *statements: Any, **fields: Any) -> pb.ExecuteResponse:
        """Execute statements, each given as SQL text or as a tuple of text and parameters."""
        parsed = [statement(s) if isinstance(s, str) else statement(s[0], s[1]) for s in statements]
        request = pb.ExecuteRequest(database=database, statements=parsed, **fields)
        answer: pb.ExecuteResponse = self.call("Execute", request)
        return answer

    def query(self, database: str, sql: str, **fields: Any) -> list[Any]:
        """Return the rows of a query; fail if the statement does."""
        request = pb.QueryRequest(database=database, statement=statement(sql), **fields)
        chunks = list(self.stream("Query", request))
        assert not chunks[-1].HasField("error"), chunks[-1].error
        return [plain(row) for chunk in chunks for row in chunk.rows]
