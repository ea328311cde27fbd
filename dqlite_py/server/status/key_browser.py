"""The data browser's reads of etcd keys.

They are serializable ranges, which match and order keys by their bytes. The SQL table ``kv`` would
sort keys that are not UTF-8 apart from the others.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from dqlite_py.errors import DqliteError
from dqlite_py.etcd.auth.service import AuthService
from dqlite_py.etcd.auth.state import KeyRangeSet
from dqlite_py.etcd.kv.store import OPEN_RANGE_END
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError
from dqlite_py.lib.key_range import prefix_end
from dqlite_py.pb.rpc_pb2 import RangeRequest, RangeResponse
from dqlite_py.server.status.cells import PART_BYTES, PREVIEW_BYTES, etcd_cell
from dqlite_py.server.status.contract import StatusDependencies
from dqlite_py.server.status.url_params import ROWS_PER_PAGE, UrlParams, decode_key, encode_key, parse_count

RANGE_PATH: Final = "/etcdserverpb.KV/Range"


class KeyBrowser:
    """Reads this member's keys with the permissions of the logged-in user.

    Every method raises GrpcError if the server refuses the read.
    """

    def __init__(self, parts: StatusDependencies, auth: AuthService) -> None:
        self._route = parts.routes[RANGE_PATH]
        self._dispatcher = parts.dispatcher
        self._auth = auth

    async def list_keys(self, call: CallContext, params: UrlParams) -> dict[str, Any]:
        """Return one page of the readable keys with the URL parameter "prefix", and the page's position.

        The page begins at the key in the parameter "from". The result has that parameter for the
        adjacent pages, or None where there is no such page.
        """
        prefix, readable = params.get("prefix", "").encode(), await self._readable_keys(call)
        first, end = prefix or b"\0", prefix_end(prefix)
        start = max(first, decode_key(params.get("from", "")))
        start = min(start, end) if prefix else start
        keys, remaining = await self._find(call, readable.intersect(start, end), ROWS_PER_PAGE + 1)
        before = reversed([*readable.intersect(first, start)]) if start > first else ()
        earlier, skipped = await self._find(call, before, ROWS_PER_PAGE, RangeRequest.DESCEND)
        entries = [
            {
                "key": etcd_cell(key),
                "id": encode_key(key),
                "value": etcd_cell(found.value, PREVIEW_BYTES),
                "revision": found.mod_revision,
            }
            for key in keys[:ROWS_PER_PAGE]
            for found in (await self._range(call, RangeRequest(key=key))).kvs  # holds one large value at a time
        ]
        return {
            "keys": entries,
            "skipped": skipped,
            "total": skipped + remaining,
            "previous": encode_key(earlier[-1]) if earlier else None,
            "next": encode_key(keys[-1]) if len(keys) > ROWS_PER_PAGE else None,
            "restricted": not readable.covers(first, end),
        }

    async def get_value(self, call: CallContext, params: UrlParams) -> dict[str, Any]:
        """Return the revisions and lease of the key in the URL parameter "key", and its value from byte "start" on."""
        key, start = decode_key(params.get("key", "")), parse_count(params, "start")
        is_readable = key and (await self._readable_keys(call)).covers(key, b"")
        found = (await self._range(call, RangeRequest(key=key))).kvs if is_readable else ()
        if not found:
            raise GrpcError(Code.NOT_FOUND, "this key does not exist, or you may not read it")
        (entry,) = found
        return {
            "key": etcd_cell(key),
            "value": etcd_cell(entry.value, PART_BYTES, start),
            "created": entry.create_revision,
            "modified": entry.mod_revision,
            "version": entry.version,
            "lease": f"{entry.lease:x}" if entry.lease else "",
        }

    async def _readable_keys(self, call: CallContext) -> KeyRangeSet:
        """Return the ranges to request. The access gate and the KV service still authorize each request."""
        try:
            state = await self._auth.cache.committed_state()
            return state.readable_keys(await self._auth.identify_caller(call.metadata, None))
        except DqliteError as error:
            raise self._dispatcher.to_grpc_error(RANGE_PATH, error) from error

    async def _find(
        self,
        call: CallContext,
        ranges: Iterable[tuple[bytes, bytes | None]],
        limit: int,
        order: RangeRequest.SortOrder.ValueType = RangeRequest.NONE,
    ) -> tuple[list[bytes], int]:
        """Return the first ``limit`` keys in ``ranges``, and the number of all keys in them."""
        keys: list[bytes] = []
        count = 0
        for start, end in ranges:
            request = RangeRequest(key=start, range_end=end or OPEN_RANGE_END, sort_order=order, keys_only=True)
            request.limit, request.count_only = limit - len(keys), len(keys) == limit
            response = await self._range(call, request)
            keys += [found.key for found in response.kvs]
            count += response.count
        return keys, count

    async def _range(self, call: CallContext, request: RangeRequest) -> RangeResponse:
        request.serializable = True
        response: RangeResponse | ChunkedMessage = await self._dispatcher.run(self._route, call, request)
        return RangeResponse.FromString(b"".join(response)) if isinstance(response, ChunkedMessage) else response
