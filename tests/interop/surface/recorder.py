"""A recorder of the fields and error texts that servers exchange with clients during a test.

The test process and every server that it starts share a directory. One memory-mapped file says
whether a test is running, and each process appends its new observations to the other file. The
servers' code is unchanged: their methods are patched in the started process.
"""

from __future__ import annotations

import json
import mmap
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from dqlite_py.lib.http.grpc.call import GrpcCall
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.lib.http.grpc.service import Code, GrpcError, as_message_list
from dqlite_py.server.api import gateway
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.listeners import ClientPortServer
from dqlite_py.server.api.routes import CallContext, Route
from dqlite_py.server.api.sql_http import response as rqlite_answer
from dqlite_py.server.status import pages
from tests.interop.surface.calls import REQUEST, RESPONSE, message_types, set_field_names
from tests.interop.surface.texts import IN_RESPONSE

DIRECTORY_VARIABLE: Final = "SURFACE_FOLDER"  # the environment variable that names the directory
RUNNING_FLAG_FILE: Final = "now"
LOG_FILE: Final = "log"
SERVER: Final = "server"  # recorded in a real server process
IN_PROCESS: Final = "inside"  # recorded in the test process, where components may be fakes


class Recorder:
    """Appends each distinct observation to the log, but only while a test is running."""

    def __init__(self, directory: Path, place: str) -> None:
        self._place = place
        path = directory / RUNNING_FLAG_FILE
        if not path.exists():
            path.write_bytes(b"\0")
        with path.open("r+b") as file:
            self._running = mmap.mmap(file.fileno(), 1)
        # With O_APPEND, each write stays contiguous even if other processes write too.
        self._log = os.open(directory / LOG_FILE, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        self._recorded: set[tuple[str, ...]] = set()
        self._types = message_types()

    def close(self) -> None:
        """Stop recording and close the files."""
        os.close(self._log)
        self._running.close()

    def set_test_running(self, test: bool) -> None:
        """Set the shared flag that shows whether a test is running."""
        self._running[0] = test

    def record_message(self, path: str, side: str, message: Any) -> None:
        """Record the fields of a request or response, given as a message or as its encoding."""
        kind = self._types.get((path, side))
        if kind is None or not self._running[0]:
            return
        if type(message) is bytes:
            message = kind.FromString(message)
        for name in set_field_names(message):
            self.record("field", path, side, name)
        for text in (getattr(message, "cancel_reason", ""), *getattr(message, "errors", ())):
            if text:
                self.record("text", IN_RESPONSE, text)

    def record_status(self, code: Code, text: str) -> None:
        """Record the status code and text of a failed call."""
        if text:
            self.record("text", Code(code).name, text)

    def record(self, *what: str) -> None:
        """Append an observation, unless it was recorded before or no test is running."""
        if self._running[0] and what not in self._recorded:
            self._recorded.add(what)
            os.write(self._log, json.dumps([self._place, *what]).encode() + b"\n")


def with_recorder(command: Sequence[str]) -> list[str]:
    """Return a server's command line, changed so that it runs with the recorder."""
    return ["tests.interop.surface.server" if word == "dqlite_py" else word for word in command]


def install(recorder: Recorder) -> None:
    """Patch the gRPC port, JSON gateway and web pages of this process to report to ``recorder``."""
    _listen_to_grpc(recorder)
    _listen_to_gateway(recorder)
    _listen_to_pages(recorder)


def _listen_to_grpc(recorder: Recorder) -> None:
    serving: Any = ClientPortServer
    call: Any = GrpcCall
    begin, send = serving.__init__, call._try_send
    respond, end = call._send_response, call._send_status

    def beginning(self: Any, routes: Mapping[str, Route], *more: Any, **settings: Any) -> None:
        noted = {path: _recording_route(recorder, route) for path, route in routes.items()}
        begin(self, noted, *more, **settings)

    def sending(self: Any, message: Any, **options: bool) -> bool:
        is_sent: bool = send(self, message, **options)
        for one in as_message_list(message) if is_sent else ():
            recorder.record_message(self.path, RESPONSE, one)
        return is_sent

    def responding(self: Any, response: Any) -> None:
        if not self.ended:
            whole = b"".join(response) if type(response) is ChunkedMessage else response
            recorder.record_message(self.path, RESPONSE, whole)
        respond(self, response)

    def ending(self: Any, code: Code, text: str, reason: str = "") -> None:
        if not self.ended:
            recorder.record_status(code, text)
        end(self, code, text, reason)

    serving.__init__ = beginning
    call._try_send = sending
    call._send_response, call._send_status = responding, ending


def _recording_route(recorder: Recorder, route: Route) -> Route:
    """Return a copy of the route that records its requests and its fast-path responses."""
    path, decode, answer = route.path, route.decode, route.fast_path

    def decoding(message: bytes) -> Any:
        request = decode(message)
        recorder.record_message(path, REQUEST, message)
        return request

    def answering(message: bytes, call: CallContext) -> bytes | Awaitable[Any] | None:
        assert answer is not None
        found = answer(message, call)
        if found is not None:  # otherwise the message is decoded
            recorder.record_message(path, REQUEST, message)
        if isinstance(found, bytes):
            recorder.record_message(path, RESPONSE, found)
        return found

    return replace(route, decode=decoding, fast_path=answer and answering)


def _listen_to_gateway(recorder: Recorder) -> None:
    calls: Any = CallInstrumentation
    answer: Any = gateway._GatewayResponder
    run, to_json, fail = calls.run, gateway._to_json, answer.send_error

    async def stream(path: str, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for request in requests:
            recorder.record_message(path, REQUEST, request)
            yield request

    async def running(self: Any, route: Route, call: CallContext, request: Any, *more: Any) -> Any:
        if hasattr(request, "__aiter__"):
            request = stream(route.path, request)
        else:
            recorder.record_message(route.path, REQUEST, request)
        return await run(self, route, call, request, *more)

    def showing(route: Any, message: Any) -> str:
        recorder.record_message(route.path, RESPONSE, message)
        return to_json(route, message)

    async def failing(self: Any, code: Code, text: str, *more: Any) -> None:
        recorder.record_status(code, text)
        await fail(self, code, text, *more)

    calls.run, answer.send_error = running, failing
    gateway._to_json = showing


def _listen_to_pages(recorder: Recorder) -> None:
    answer: Any = rqlite_answer.BufferedResponse
    status: Any = pages
    refuse, json_or_error = answer.send_refusal, status._json_or_error

    async def refusing(self: Any, refused: GrpcError) -> None:
        recorder.record_status(refused.code, refused.text)
        await refuse(self, refused)

    async def recording_json_or_error(work: Callable[[], Awaitable[Any]]) -> Any:
        async def noted() -> Any:
            try:
                return await work()
            except GrpcError as refused:
                recorder.record_status(refused.code, refused.text)
                raise

        return await json_or_error(noted)

    answer.send_refusal, status._json_or_error = refusing, recording_json_or_error
