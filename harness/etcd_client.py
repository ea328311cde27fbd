"""The etcd client of the Jepsen tests, with more calls and with raw requests."""

from __future__ import annotations

from typing import Any

import grpc

import harness.client
from dqlite_py.pb import rpc_pb2 as rpc
from harness.client import CHANNEL_OPTIONS, TIMEOUT_S, RpcFailed, Stream, prefix_end, to_rpc_failed

__all__ = [
    "CHANNEL_OPTIONS", "TIMEOUT_S", "EtcdClient", "RpcFailed", "Stream", "prefix_end", "to_rpc_failed",
]  # fmt: skip


class EtcdClient(harness.client.EtcdClient):
    """One channel to one member, no retries; safe to share between threads."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None = None) -> None:
        super().__init__(address, credentials)
        self.address = address

    def wait_connected(self, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the channel has reconnected. Until then, calls fail immediately."""
        grpc.channel_ready_future(self._channel).result(timeout_s)

    def raw(self, path: str, request: bytes, timeout_s: float = TIMEOUT_S) -> bytes:
        """Send one unary request as bytes to any method path, and return the response's bytes."""
        try:
            answer: bytes = self._channel.unary_unary(path)(request, timeout=timeout_s)
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None
        return answer

    def get(self, key: bytes, **fields: Any) -> bytes | None:
        """Return the value of one key, or None."""
        kvs = self.range(key, **fields).kvs
        return kvs[0].value if kvs else None

    def delete(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Any:
        return self.call(rpc.DeleteRangeRequest(key=key, range_end=range_end, **fields))

    def txn(self, request: rpc.TxnRequest, timeout_s: float = TIMEOUT_S) -> Any:
        return self.call(request, timeout_s)

    def compact(self, revision: int, *, physical: bool = True) -> Any:
        return self.call(rpc.CompactionRequest(revision=revision, physical=physical))

    def grant(self, ttl_s: int, lease_id: int = 0) -> Any:
        return self.call(rpc.LeaseGrantRequest(TTL=ttl_s, ID=lease_id))

    def revoke(self, lease_id: int) -> Any:
        return self.call(rpc.LeaseRevokeRequest(ID=lease_id))

    def time_to_live(self, lease_id: int, *, keys: bool = False) -> Any:
        return self.call(rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=keys))

    def leases(self) -> list[int]:
        return sorted(lease.ID for lease in self.call(rpc.LeaseLeasesRequest()).leases)

    def status(self, timeout_s: float = TIMEOUT_S) -> Any:
        return self.call(rpc.StatusRequest(), timeout_s)

    def hash_kv(self, revision: int = 0) -> Any:
        return self.call(rpc.HashKVRequest(revision=revision))

    def members(self, *, linearizable: bool = True) -> Any:
        return self.call(rpc.MemberListRequest(linearizable=linearizable))
