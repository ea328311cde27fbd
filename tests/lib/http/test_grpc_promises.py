"""Unary handlers that return a promise, and therefore need no task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError, GrpcMethod, MethodKind
from dqlite_py.lib.http.h2.sender import FrameSender
from dqlite_py.lib.http.h2_protocol import H2Protocol
from dqlite_py.lib.loop.promise import Promise
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import PortHarness, serving

PATH = "/t.T/Later"
QUESTION = h2.message(b"?")


class Later:
    """A gRPC method whose promises the test resolves."""

    def __init__(self) -> None:
        self.answers: list[Promise[object]] = []
        self.method = GrpcMethod(PATH, MethodKind.UNARY, bytes, self._begin)

    def _begin(self, _request: bytes, _call: CallContext) -> Promise[object]:
        self.answers.append(Promise())
        return self.answers[-1]


def test_a_handler_that_returns_a_promise_has_no_task() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        before = asyncio.all_tasks()
        answer = await peer.call(PATH, QUESTION)
        assert asyncio.all_tasks() == before
        assert len(site.port.owner) == 2, "the answer, and the port's own task"
        later.answers[0].set_result(b"!")
        assert not answer.ended, "whoever gives an answer is not kept from going on"
        await settle()
        peer.hear()
        assert (answer.status, answer.messages) == ((Code.OK, ""), [(0, b"!")])

    later = Later()
    site = serving(scene, later.method)
    assert site.handled == [(PATH, Code.OK)]


def test_a_resolved_promise_is_sent_in_the_iteration_of_its_request() -> None:
    def at_once(request: bytes, _call: CallContext) -> Promise[bytes]:
        answer: Promise[bytes] = Promise()
        if request == b"?":
            answer.set_result(b"!")
        else:
            answer.set_exception(GrpcError(Code.NOT_FOUND, "what?"))
        return answer

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        good, bad = await peer.call(PATH, QUESTION), await peer.call(PATH, h2.message(b"??"))
        assert len(site.port.owner) == 1, "the port's own task"
        peer.hear()
        assert (good.status, good.messages) == ((Code.OK, ""), [(0, b"!")])
        assert bad.status == (Code.NOT_FOUND, "what?")

    serving(scene, GrpcMethod(PATH, MethodKind.UNARY, bytes, at_once))


def test_responses_of_one_iteration_are_sent_in_one_write(monkeypatch: pytest.MonkeyPatch) -> None:
    writes: list[int] = []
    take = FrameSender.data_to_send

    def counted(sender: FrameSender) -> bytes:
        out = take(sender)
        if out:
            writes.append(len(out))
        return out

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answers = [await peer.call(PATH, QUESTION) for _ in range(20)]
        monkeypatch.setattr(FrameSender, "data_to_send", counted)
        for one in later.answers:
            one.set_result(b"!")
        await settle()
        peer.hear()
        assert {one.status for one in answers} == {(Code.OK, "")}
        assert len(writes) == 1
        monkeypatch.undo()

    later = Later()
    serving(scene, later.method)


def refused(answer: Promise[object]) -> None:
    answer.set_exception(GrpcError(Code.NOT_FOUND, "no such thing"))


def broken(answer: Promise[object]) -> None:
    answer.set_exception(ValueError("what"))


def no_message(answer: Promise[object]) -> None:
    answer.set_result(17)


def bad_step(answer: Promise[object]) -> None:
    def step(_value: object) -> object:
        raise ValueError("step")

    answer.then(step)
    answer.set_result(b"!")


@pytest.mark.parametrize(
    ("give", "status", "failures"),
    [
        (refused, (Code.NOT_FOUND, "no such thing"), 0),
        (broken, (Code.INTERNAL, "broken: what"), 1),
        (bad_step, (Code.INTERNAL, "broken: step"), 1),
    ],
)
def test_a_failed_promise_has_the_same_status_as_a_raised_error(
    give: Callable[[Promise[object]], None], status: tuple[int, str], failures: int
) -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call(PATH, QUESTION)
        give(later.answers[0])
        await settle()
        peer.hear()
        assert answer.status == status
        assert answer.trailers_only

    later = Later()
    site = serving(scene, later.method)
    assert site.handled == [(PATH, status[0])]
    assert len(site.failures) == failures


def test_an_invalid_result_does_not_affect_other_calls() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answers = [await peer.call(PATH, QUESTION) for _ in range(2)]
        no_message(later.answers[0])
        later.answers[1].set_result(b"!")
        await settle()
        peer.hear()
        assert [one.status[0] for one in answers] == [Code.INTERNAL, Code.OK]

    later = Later()
    serving(scene, later.method)


def test_a_handler_that_raises_immediately_fails_only_its_call() -> None:
    def refuse(_request: bytes, _call: CallContext) -> Promise[bytes]:
        raise GrpcError(Code.RESOURCE_EXHAUSTED, "too many")

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        for _ in range(2):
            answer = await peer.call(PATH, QUESTION)
            assert answer.status == (Code.RESOURCE_EXHAUSTED, "too many")

    site = serving(scene, GrpcMethod(PATH, MethodKind.UNARY, bytes, refuse))
    assert site.handled == [(PATH, Code.RESOURCE_EXHAUSTED)] * 2


def test_a_promise_that_needs_a_retry_continues_in_a_task() -> None:
    async def again() -> object:
        await asyncio.sleep(1)
        return b"second"

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call(PATH, QUESTION)
        later.answers[0].then(lambda value: value + b"!")  # type: ignore[operator]
        later.answers[0].retry_on((KeyError,), again)
        later.answers[0].set_exception(KeyError())
        await settle()
        peer.hear()
        assert not answer.ended
        await asyncio.sleep(1.1)
        peer.hear()
        assert (answer.status, answer.messages) == ((Code.OK, ""), [(0, b"second!")])

    later = Later()
    serving(scene, later.method)


@pytest.mark.parametrize("given_first", [False, True])
def test_resolution_and_disconnect_may_happen_in_either_order(given_first: bool) -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call(PATH, QUESTION)
        if given_first:
            later.answers[0].set_result(b"!")
        peer.transport.receive(h2.rst_stream(1))
        assert later.answers[0].cancelled() != given_first
        await settle()
        peer.hear()
        assert answer.fields == []

    later = Later()
    site = serving(scene, later.method)
    assert site.handled == [(PATH, Code.CANCELLED)]


def test_a_handler_coroutine_is_closed_if_cancelled_before_it_starts() -> None:
    begun: list[bool] = []

    async def handler(_request: bytes, _call: CallContext) -> bytes:
        begun.append(True)
        return b"!"

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        await peer.send(
            h2.headers(1, h2.request_fields(PATH.encode()), end_stream=False),
            h2.data(1, QUESTION, end_stream=True),
            h2.rst_stream(1),
        )

    serving(scene, GrpcMethod(PATH, MethodKind.UNARY, bytes, handler))  # warnings are errors
    assert begun == []


def test_the_connection_is_the_only_holder_of_its_calls() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        await peer.call(PATH, QUESTION)
        later.answers[0].set_result(b"!")
        await settle()
        (connection,) = site.port.connections.open_connections()
        assert isinstance(connection, H2Protocol)
        assert not connection.connection.streams
        assert len(site.port.owner) == 1

    later = Later()
    serving(scene, later.method)
