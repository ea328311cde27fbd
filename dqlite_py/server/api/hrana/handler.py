"""The HTTP handler of Hrana, and the forwarding of a request to the member that holds its stream."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack

from dqlite_py import errors
from dqlite_py.etcd.auth.refusals import AuthRefusal, PermissionDenied
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.http.web import BodyReadError, BodyTooLarge, WebRequest, WebResponse
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.lib.loop.tenants import FairQuota
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.replica.user_databases import DATABASE_NAME_PATTERN
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.error_codes import grpc_status_of
from dqlite_py.server.api.gateway import HTTP_STATUS_BY_CODE
from dqlite_py.server.api.hrana.batons import SECRET_BYTES, Baton
from dqlite_py.server.api.hrana.failures import HranaError
from dqlite_py.server.api.hrana.paths import CANCEL_CALL, FORWARD_CALL, PATH_PATTERN
from dqlite_py.server.api.hrana.pipeline import Output, SendChunk, run_cursor, run_pipeline, run_single_request
from dqlite_py.server.api.hrana.requests import Body, Request, decode_body, decode_single_request
from dqlite_py.server.api.hrana.streams import Stream, StreamRegistry
from dqlite_py.server.api.hrana.transport import HranaTransport
from dqlite_py.server.api.hrana.unserved import (
    GRPC_WEB_CONTENT_TYPE,
    refuse_grpc_web,
    refuse_websocket,
    unserved_path_error,
)
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.routes import STALL_TIMEOUT_S, CallContext, Route, RunAsCaller
from dqlite_py.server.api.sql_http.error_messages import refusal_message
from dqlite_py.server.api.sql_http.options import DEFAULT_DATABASE
from dqlite_py.server.api.web import JSON_CONTENT_TYPE, PageResponse, send_page
from dqlite_py.sql.service.admission import AdmissionTicket, mark_connection_as_sql_client, tenant_of

MAX_REQUESTS_BYTES: Final = 64 << 20
REQUEST_OVERHEAD_BYTES: Final = 32 << 10
DECODED_SIZE_FACTOR: Final = 4
OFFLOAD_THRESHOLD_BYTES: Final = 16 << 10
FORWARDED_CHUNK_BYTES: Final = 256 << 10
FORWARD_TIMEOUT_S: Final = 3600.0  # statements have their own limits, and a failed member breaks the call
CANCEL_TIMEOUT_S: Final = 5.0
_RESPONSE_ID_KEY: Final = "response-id"  # in the metadata of a forwarded call, where the previous release reads it
_JSON_HEADERS: Final = [("content-type", JSON_CONTENT_TYPE)]  # JavaScript's client accepts no charset
# Without a token, Rust's client sends the first of these, and Python's libsql-client the second.
_NO_CREDENTIALS: Final = frozenset({"Bearer", "Bearer None"})
_SINGLE_REQUEST_KINDS: Final = {"v1/execute": "execute", "v1/batch": "batch"}
_FORWARD_FAILED: Final = (
    "the server that holds the stream did not respond, and may have run the request. Check the data before you retry"
)


class _Call(NamedTuple):
    """An HTTP request, in the form in which it is forwarded."""

    database: str
    is_cursor: bool
    body: bytes
    metadata: Mapping[str, str | bytes]
    certificate_name: str | None
    client_address: str


class HranaHandler:
    """Serves Hrana's endpoints, and the requests that other members forward. Event loop only."""

    def __init__(
        self,
        routes: Mapping[str, Route],
        dispatcher: CallInstrumentation,
        authenticator: HttpAuthenticator,
        as_caller: RunAsCaller,
        replica: ReplicaPort,
        max_body_bytes: int,
    ) -> None:
        self._authenticator, self._as_caller, self._replica = authenticator, as_caller, replica
        self._max_body_bytes = max_body_bytes
        self._tasks = TaskOwner(partial(dispatcher.failed, "/hrana/"))
        self._streams = StreamRegistry(replica.member_id, partial(HranaTransport, routes, dispatcher, self._tasks))
        self._request_quota = FairQuota(MAX_REQUESTS_BYTES)
        self._executor = BoundedExecutor(1, for_tenants=True)
        # The responses to forwarded requests, by a random ID, until their last chunk is fetched.
        self._forwarded: dict[bytes, tuple[asyncio.Queue[list[Any]], asyncio.Task[None]]] = {}

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one HTTP request. Raises BodyReadError to abort a response that has started."""
        has_started = False

        async def send(data: bytes, is_last: bool) -> None:
            nonlocal has_started
            if not has_started:
                has_started = True
                await response.start(200, _JSON_HEADERS, body_bytes=len(data) if is_last else None)
            if is_last:
                await response.write(data)
                return
            async with asyncio.timeout(STALL_TIMEOUT_S):
                await response.write(data)

        try:
            body = await request.read(self._max_body_bytes)
            if request.wants_websocket:
                await refuse_websocket(request, response)
            elif request.headers.get("content-type", "").startswith(GRPC_WEB_CONTENT_TYPE):
                await refuse_grpc_web(request, response)
            else:
                await self._serve_http(request, body, send)
        except TimeoutError:
            raise BodyReadError(408, "the client does not read the response") from None
        except (HranaError, BodyTooLarge, GrpcError, errors.DqliteError) as error:
            refusal = _to_http_error(error)
            if has_started:
                raise BodyReadError(refusal.status, refusal.message) from None
            await send_page(response, PageResponse(refusal.to_body(), refusal.status, JSON_CONTENT_TYPE))

    async def _serve_http(self, request: WebRequest, body: bytes, send: SendChunk) -> None:
        self._authenticator.reject_cross_origin(request)
        path = PATH_PATTERN.fullmatch(request.path)
        if path is None:
            raise unserved_path_error(request)
        method = "POST" if "/" in path["endpoint"] else "GET"
        if request.method != method:
            raise HranaError("PROTOCOL_ERROR", f"{path['endpoint']} accepts only {method}", 405)
        if method == "GET":
            await send(b"{}", True)
            return
        namespace = request.headers.get("x-namespace")
        database = path["database"] or namespace or DEFAULT_DATABASE
        if request.query or namespace not in (None, database) or not DATABASE_NAME_PATTERN.fullmatch(database):
            raise HranaError("PROTOCOL_ERROR", "the request must name one valid database, and have no URL options")
        call = await self._authenticator.make_call_context(request)
        metadata = {} if str(call.metadata.get("authorization")).strip() in _NO_CREDENTIALS else call.metadata
        is_cursor = path["endpoint"] == "v3/cursor"
        received = _Call(database, is_cursor, body, metadata, call.certificate_name, call.client_address)
        await self._serve(received, send, _SINGLE_REQUEST_KINDS.get(path["endpoint"]))

    async def _serve(self, call: _Call, send: SendChunk, single_kind: str | None = None) -> None:
        """Authenticate a request, and run it here or on the member that holds its stream.

        ``single_kind`` is the kind of a request of Hrana 1, which has no baton and is never forwarded.
        """
        context = CallContext(call.metadata, None, call.certificate_name, call.client_address)
        caller: Caller | None = await self._as_caller(context, _return_caller)
        mark_connection_as_sql_client(caller, call.database)
        size_bytes = DECODED_SIZE_FACTOR * len(call.body) + REQUEST_OVERHEAD_BYTES
        with AdmissionTicket(self._request_quota, tenant_of(caller, call.database), size_bytes) as owner:
            if single_kind is None:
                decode = partial(decode_body, call.body, call.is_cursor)
            else:
                decode = partial(decode_single_request, call.body, single_kind)
            body = decode() if len(call.body) < OFFLOAD_THRESHOLD_BYTES else await self._executor.run(decode)
            baton = None if body.baton is None else Baton.decode(body.baton, owner)
            is_remote = baton is not None and baton.member_id != self._streams.member_id
            with _cancelled_on_half_close(body):
                if baton is None or not (is_remote and await self._forward(baton.member_id, call, send)):
                    stream = self._streams.acquire(owner, baton)
                    transport = stream.connection.transport
                    transport.call = replace(context, unsent_results=transport.unsent_results)
                    if single_kind is None:
                        await self._run(stream, body, call.is_cursor, send)
                    else:
                        await self._run_single(stream, body.requests[0], send)

    async def _run_single(self, stream: Stream, request: Request, send: SendChunk) -> None:
        """Run a request of Hrana 1, close its stream, and send its response."""
        output = Output(send, lambda: '{"result":')
        try:
            await run_single_request(stream.connection, request, output)
        except HranaError as error:
            if error.code == "OUTCOME_UNKNOWN":
                error.status = 500  # a status below 500 would claim that the request had no effect
            raise
        finally:
            self._streams.close(stream)
        output.add("}\n")
        await output.flush(is_last=True)

    async def _run(self, stream: Stream, body: Body, is_cursor: bool, send: SendChunk) -> None:
        """Run a request and send its response. The stream is closed if that is interrupted."""
        released: list[str | None] = []
        unsent = stream.connection.transport.unsent_results

        def release() -> None:
            nonlocal unsent
            if not released:
                unsent = unsent.hand_over()  # the stream's next request can begin while this one sends rows
                released.append(self._streams.release(stream))

        def baton_fields() -> str:
            baton = released[0] if released else self._streams.baton(stream, is_running=True)
            return f'"baton":{json.dumps(baton)},"base_url":null'

        try:
            if is_cursor:
                output = Output(send, lambda: f"{{{baton_fields()}}}\n")
                await run_cursor(stream.connection, body.requests[0].steps, output, release)
                release()
            else:
                output = Output(send, lambda: '{"results":[')
                await run_pipeline(stream.connection, body.requests, output, self._executor)
                release()
                output.add(f"],{baton_fields()}}}\n")
        finally:
            unsent.close()
            if not released:
                self._streams.close(stream)
        await output.flush(is_last=True)

    # --- forwarding -----------------------------------------------------------------------------
    async def _forward(self, member_id: int, call: _Call, send: SendChunk) -> bool:
        """Run a request on another member. Return False if that member is gone and has received nothing."""
        response_id = secrets.token_bytes(SECRET_BYTES)  # chosen here, as the client can leave before the first reply
        identified = call._replace(metadata={**call.metadata, _RESPONSE_ID_KEY: response_id})
        try:
            return await self._relay_chunks(member_id, identified, send)
        except BaseException:
            self._tasks.create_task(self._request_cancellation(member_id, response_id))
            raise

    async def _request_cancellation(self, member_id: int, response_id: bytes) -> None:
        # A member that is unreachable ends the request after STALL_TIMEOUT_S.
        with suppress(errors.DqliteError):
            await self._replica.call_member(member_id, CANCEL_CALL, response_id, CANCEL_TIMEOUT_S)

    async def _relay_chunks(self, member_id: int, call: _Call, send: SendChunk) -> bool:
        ask = partial(self._replica.call_member, member_id, FORWARD_CALL, timeout_s=FORWARD_TIMEOUT_S)
        response_id = b""
        while True:
            try:
                reply = await ask(msgpack.packb(response_id or call))
            except errors.DqliteError as error:
                if response_id or isinstance(error, errors.OutcomeUnknown):
                    raise HranaError("OUTCOME_UNKNOWN", _FORWARD_FAILED, 500) from None
                if isinstance(error, errors.PeerUnreachable):
                    return False
                raise
            data, response_id, refusal = msgpack.unpackb(reply)
            if refusal:
                raise HranaError(*refusal)
            await send(data, not response_id)
            if not response_id:
                return True

    async def serve_forwarded(self, payload: bytes) -> bytes:
        """Start a forwarded request, or continue the response with the given ID, and return its next chunk."""
        request = msgpack.unpackb(payload)
        response_id = request if isinstance(request, bytes) else self._start_forwarded(_Call(*request))
        if response_id not in self._forwarded:
            raise errors.NotRead
        chunks, _ = self._forwarded[response_id]
        if isinstance(request, bytes):
            chunks.task_done()  # the producer runs only during a call, which ends if the other member fails
        try:
            data, next_id, refusal = await chunks.get()
        except asyncio.CancelledError:
            self.cancel_forwarded(response_id)
            raise
        if not next_id:
            chunks.task_done()
        reply: bytes = msgpack.packb([data, next_id, refusal])
        return reply

    def cancel_forwarded(self, response_id: bytes) -> None:
        """Interrupt a forwarded request, as if its client had disconnected. Do nothing if it has ended."""
        if response_id in self._forwarded:
            _, producer = self._forwarded[response_id]
            if not producer.cancelling():  # a second cancellation would interrupt the cleanup
                producer.cancel()

    def _start_forwarded(self, call: _Call) -> bytes:
        """Start a forwarded request, and return the ID of its response."""
        metadata = dict(call.metadata)
        response_id = metadata.pop(_RESPONSE_ID_KEY)  # removed, because calls without metadata are faster
        assert isinstance(response_id, bytes)
        chunks: asyncio.Queue[list[Any]] = asyncio.Queue(1)
        producer = self._tasks.create_task(self._produce(call._replace(metadata=metadata), response_id, chunks))
        producer.add_done_callback(lambda _task: self._forwarded.pop(response_id))
        self._forwarded[response_id] = chunks, producer
        return response_id

    async def _produce(self, call: _Call, response_id: bytes, chunks: asyncio.Queue[list[Any]]) -> None:
        """Run a forwarded request, and hand over each chunk of its response when it is fetched."""

        async def hand_over(*reply: Any) -> None:
            async with asyncio.timeout(STALL_TIMEOUT_S):
                await chunks.put(list(reply))
                await chunks.join()

        async def send(data: bytes, is_last: bool) -> None:
            *leading, last = [
                data[at : at + FORWARDED_CHUNK_BYTES] for at in range(0, len(data) + 1, FORWARDED_CHUNK_BYTES)
            ]
            for chunk in leading:
                await hand_over(chunk, response_id, None)
            await hand_over(last, b"" if is_last else response_id, None)

        with suppress(TimeoutError):  # the other member, or its client, no longer reads
            try:
                await self._serve(call, send)
            except (HranaError, GrpcError, errors.DqliteError) as error:
                refusal = _to_http_error(error)
                await hand_over(b"", b"", (refusal.code, refusal.message, refusal.status))
            except TimeoutError:
                raise
            except Exception as error:
                await hand_over(b"", b"", ("OUTCOME_UNKNOWN", _FORWARD_FAILED, 500))
                if not isinstance(error, BodyReadError):
                    raise

    async def close(self) -> None:
        """Roll back all transactions, and wait until their calls have ended."""
        self._streams.close_all()
        await self._tasks.close()


@contextmanager
def _cancelled_on_half_close(body: Body) -> Iterator[None]:
    """Treat a half-closed connection as closed, if the request leaves its stream open.

    A client that gives up looks like one that has only stopped sending. Its request could otherwise
    take the write lock for a stream whose baton no client receives.
    """
    client = CURRENT_CLIENT.get()
    if not isinstance(client, ClientState) or (body.requests and body.requests[-1].kind == "close"):
        yield
        return
    if client.has_half_closed:
        raise HranaError("PROTOCOL_ERROR", "the connection is half-closed: end the pipeline with a close request")
    client.cancels_on_half_close = True
    try:
        yield
    finally:
        client.cancels_on_half_close = False


async def _return_caller(caller: Caller | None) -> Caller | None:
    return caller


def _to_http_error(error: Exception) -> HranaError:
    """Return the error for a request that was refused before any of it ran."""
    if isinstance(error, HranaError):
        return error
    if isinstance(error, BodyTooLarge):
        return HranaError("REQUEST_TOO_LARGE", f"{error}: split the request, or raise --max-request-bytes", 413)
    refused = error if isinstance(error, GrpcError) else GrpcError(*grpc_status_of(error))
    status = int(HTTP_STATUS_BY_CODE.get(refused.code, 500))
    if isinstance(error, AuthRefusal) and not isinstance(error, PermissionDenied):
        status = 401
    code = {401: "UNAUTHORIZED", 403: "FORBIDDEN", 429: "TOO_MANY_REQUESTS"}.get(status, "REQUEST_FAILED")
    return HranaError(code, refusal_message(refused), status)
