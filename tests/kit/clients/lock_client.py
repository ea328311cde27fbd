"""A client of one member's lock and election services. Blocking calls can run in threads."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import grpc

from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import lock_pb2 as lock
from harness.etcd_client import CHANNEL_OPTIONS, TIMEOUT_S, to_rpc_failed

LOCK = "/v3lockpb.Lock/"
ELECTION = "/v3electionpb.Election/"
WAIT_S = 60.0


class LockClient:
    """One channel to the member at ``address``; a context manager."""

    def __init__(self, address: str, token: str = "") -> None:
        self._channel = grpc.insecure_channel(address, options=CHANNEL_OPTIONS)
        self._threads = ThreadPoolExecutor(max_workers=16)
        self._metadata = [("token", token)] if token else []

    def __enter__(self) -> LockClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()
        self._threads.shutdown()

    def call(self, path: str, request: Any, response: Any, timeout_s: float = TIMEOUT_S) -> Any:
        """Send one request and return its response; any gRPC error is translated and raised."""
        try:
            return self._stub(path, response)(request, timeout_s, self._metadata)
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None

    def lock(self, name: bytes, lease_id: int = 0, timeout_s: float = TIMEOUT_S) -> lock.LockResponse:
        request = lock.LockRequest(name=name, lease=lease_id)
        found: lock.LockResponse = self.call(LOCK + "Lock", request, lock.LockResponse, timeout_s)
        return found

    def lock_later(self, name: bytes, lease_id: int, timeout_s: float = WAIT_S) -> Future[Any]:
        return self._threads.submit(self.lock, name, lease_id, timeout_s)

    def lock_until_cancelled(self, name: bytes, lease_id: int) -> Callable[[], object]:
        """Start a Lock call, and return a function that cancels it."""
        stub = self._stub(LOCK + "Lock", lock.LockResponse)
        call = stub.future(lock.LockRequest(name=name, lease=lease_id), WAIT_S, self._metadata)
        return call.cancel  # type: ignore[no-any-return]

    def unlock(self, key: bytes) -> lock.UnlockResponse:
        found: lock.UnlockResponse = self.call(LOCK + "Unlock", lock.UnlockRequest(key=key), lock.UnlockResponse)
        return found

    def campaign(
        self, name: bytes, lease_id: int, value: bytes, timeout_s: float = TIMEOUT_S
    ) -> election.CampaignResponse:
        request = election.CampaignRequest(name=name, lease=lease_id, value=value)
        found: election.CampaignResponse = self.call(
            ELECTION + "Campaign", request, election.CampaignResponse, timeout_s
        )
        return found

    def campaign_later(self, name: bytes, lease_id: int, value: bytes) -> Future[Any]:
        return self._threads.submit(self.campaign, name, lease_id, value, WAIT_S)

    def proclaim(self, leader: election.LeaderKey | None, value: bytes) -> Any:
        request = election.ProclaimRequest(leader=leader, value=value)
        return self.call(ELECTION + "Proclaim", request, election.ProclaimResponse)

    def resign(self, leader: election.LeaderKey | None) -> Any:
        request = election.ResignRequest(leader=leader)
        return self.call(ELECTION + "Resign", request, election.ResignResponse)

    def leader(self, name: bytes) -> kv_pb2.KeyValue:
        request = election.LeaderRequest(name=name)
        found: election.LeaderResponse = self.call(ELECTION + "Leader", request, election.LeaderResponse)
        return found.kv

    def observe(self, name: bytes) -> Iterator[kv_pb2.KeyValue]:
        """Yield the leaders that an Observe stream reports, for at most ``WAIT_S``."""
        stub = self._channel.unary_stream(
            ELECTION + "Observe",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=election.LeaderResponse.FromString,
        )
        call = stub(election.LeaderRequest(name=name), WAIT_S, self._metadata)
        try:
            for response in call:
                yield response.kv
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None
        finally:
            call.cancel()

    def _stub(self, path: str, response: Any) -> Any:
        return self._channel.unary_unary(
            path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response.FromString,
        )
