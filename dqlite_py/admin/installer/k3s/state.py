"""Reads k3s's state in a datastore, and records the shared settings. This module needs installed packages."""

from __future__ import annotations

import asyncio
import json
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dqlite_py.admin.installer.k3s.shared_settings import K3sState
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.cluster.ca_names import CA_FILE, CLIENT_PAIR
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import Endpoint
from dqlite_py.lib.http.grpc.client import call_unary
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.system.tls.contexts import TlsFiles, client_context
from dqlite_py.lib.system.tls.pem import in_memory_file_path
from dqlite_py.lib.system.tls.trust import verifying_context
from dqlite_py.pb import admin_pb2, rpc_pb2

RECORD_KEY: Final = b"/dqlite-py/k3s/settings"
_ADMIN_SERVICE: Final = admin_pb2.DESCRIPTOR.services_by_name["Admin"].full_name
_CALL_TIMEOUT_S: Final = 5.0
_RETRY_INTERVAL_S: Final = 0.5
_PAGE_KEYS: Final = 50


@dataclass(frozen=True, slots=True)
class DatastoreClient:
    """A client with k3s's permissions. It retries for ``wait_s``, and then raises StartRefused."""

    urls: Sequence[str]
    context: ssl.SSLContext
    wait_s: float = 0.0

    def read_state(self, *, is_serializable: bool = False) -> K3sState:
        """Return k3s's state. A serializable read may be stale, but needs no quorum."""
        ranges = (
            rpc_pb2.RangeRequest(
                key=b"/bootstrap/", range_end=b"/bootstrap0", keys_only=True, serializable=is_serializable
            ),
            rpc_pb2.RangeRequest(key=RECORD_KEY, serializable=is_serializable),
        )
        response = self.txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=one) for one in ranges]))
        bootstrap, records = (one.response_range.kvs for one in response.responses)
        keys = frozenset(one.key.decode(errors="replace") for one in bootstrap)
        return K3sState(keys, parse_record(records[0].value), records[0].mod_revision) if records else K3sState(keys)

    def read_release(self) -> str:
        """Return the release of k3s that the servers' nodes report; "" if none does."""
        from dqlite_py.admin.installer.k3s.release import NODES_PREFIX, release_of_servers  # `status` does not need it

        return release_of_servers(self._values(NODES_PREFIX))

    def _values(self, prefix: bytes) -> Iterator[bytes]:
        request = rpc_pb2.RangeRequest(key=prefix, range_end=prefix + b"\xff", limit=_PAGE_KEYS, serializable=True)
        while True:
            (response,) = self.txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=request)])).responses
            yield from (one.value for one in response.response_range.kvs)
            if not response.response_range.more:
                return
            request.key = response.response_range.kvs[-1].key + b"\0"

    def save_record(self, record: Mapping[str, str], previous: K3sState) -> None:
        """Replace the record, unless another machine has written a different one since ``previous`` was read."""
        unchanged = rpc_pb2.Compare(key=RECORD_KEY, target=rpc_pb2.Compare.MOD, mod_revision=previous.record_revision)
        put = rpc_pb2.PutRequest(key=RECORD_KEY, value=encode_record(record))
        response = self.txn(rpc_pb2.TxnRequest(compare=[unchanged], success=[rpc_pb2.RequestOp(request_put=put)]))
        if not response.succeeded and self.read_state().record != record:
            raise StartRefused(reason="another server has just recorded other settings of k3s; repeat the command")

    def txn(self, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        """Run a transaction, which must be idempotent."""
        return rpc_pb2.TxnResponse.FromString(self._retry("/etcdserverpb.KV/Txn", request.SerializeToString()))

    def describe(self) -> admin_pb2.DescribeResponse:
        """Return the member's report about itself."""
        return admin_pb2.DescribeResponse.FromString(self._retry(f"/{_ADMIN_SERVICE}/Describe", b""))

    def _retry(self, method: str, message: bytes) -> bytes:
        deadline_s = time.monotonic() + self.wait_s
        while True:
            failures, may_recover = [], False
            for url in self.urls:
                try:
                    return asyncio.run(self._call(url, method, message))
                except (GrpcError, OSError) as error:
                    failures.append(f"{url}: {str(error) or 'no response'}")
                    may_recover |= not isinstance(error, GrpcError) or error.code is Code.UNAVAILABLE
            if not may_recover or time.monotonic() >= deadline_s:
                raise StartRefused(reason=f"a request to the datastore failed ({'; '.join(failures)})")
            time.sleep(_RETRY_INTERVAL_S)

    async def _call(self, url: str, method: str, message: bytes) -> bytes:
        endpoint = Endpoint.parse("server", url)
        async with asyncio.timeout(_CALL_TIMEOUT_S):
            return await call_unary(endpoint.host, endpoint.port, method, message, self.context)


def encode_record(record: Mapping[str, str]) -> bytes:
    """Return the value of ``RECORD_KEY`` for these settings."""
    return json.dumps({**record}, sort_keys=True).encode()


def parse_record(value: bytes) -> dict[str, str] | None:
    """Return the settings in the value of ``RECORD_KEY``. A malformed value counts as missing, and is replaced."""
    try:
        return {name: str(text) for name, text in json.loads(value).items()}
    except (ValueError, AttributeError):
        return None


def own_client(layout: Layout, url: str, wait_s: float = 0.0) -> DatastoreClient:
    """Return a client with the certificate of an installed service. Raises DqliteError."""
    names = (f"{CLIENT_PAIR}.crt", f"{CLIENT_PAIR}.key", CA_FILE)
    files = TlsFiles(*(str(layout.settings_directory / name) for name in names))
    return DatastoreClient([url], client_context(files, alpn=["h2"]), wait_s)


def token_client(urls: Sequence[str], token: ClusterToken, wait_s: float = 0.0) -> DatastoreClient:
    """Return a client for a machine that has only the token. No file is written. Raises EnrollmentFailed."""
    from dqlite_py.cluster import ca_status, signing  # `status` does not need their large library
    from dqlite_py.lib.system.tls.self_signed import key_pem

    cas = ca_status.try_urls(urls, lambda url: ca_status.query_ca_status(url, token)).cas
    ca, key = (
        signing.CertificateAuthority(cas[0], ca_status.fetch_keys_from_any(urls, token, cas)[0]),
        signing.new_key(),
    )
    own = signing.to_pem(ca.sign(signing.CertificateProfile(CLIENT_PAIR), key.public_key()))
    # This CA signs server certificates only for members, so any name is accepted.
    context = verifying_context(ca_pem=signing.to_pem(*cas).decode(), check_hostname=False)
    context.set_alpn_protocols(["h2"])
    with in_memory_file_path(own + key_pem(key)) as path:
        context.load_cert_chain(path)
    return DatastoreClient(urls, context, wait_s)
