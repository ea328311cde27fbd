"""Calls that a method's shedder refuses by their headers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dqlite_py.http.grpc.service import Code, GrpcError
from dqlite_py.http.h2.settings import H2Limits
from tests.http.grpc_harness import Echo, PortHarness, serving
from tests.kit.clients import raw_h2 as h2

UNARY = "/t.T/Unary"


class ShortCallShedder:
    timeout_s = 1.0

    def refusal(self, timeout_s: float) -> GrpcError | None:
        return GrpcError(Code.RESOURCE_EXHAUSTED, "shed") if timeout_s <= self.timeout_s else None


METHODS = [replace(method, shedder=ShortCallShedder()) for method in Echo().methods]


def test_only_calls_with_a_short_deadline_are_refused_and_before_their_message_arrives() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        for end in (False, True):
            refused = await peer.call(UNARY, b"", (b"grpc-timeout", b"1S"), end=end)
            assert refused.status == (Code.RESOURCE_EXHAUSTED, "shed")
        assert (await peer.call(UNARY, h2.message(b"?"), (b"grpc-timeout", b"2S"))).status == (Code.OK, "")
        assert (await peer.call(UNARY, h2.message(b"?"))).status == (Code.OK, "")

    serving(scene, *METHODS)


@pytest.mark.extended
def test_the_messages_of_refused_calls_do_not_count_as_a_flood() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        for _ in range(H2Limits().empty_frame_rate.burst + 100):
            refused = await peer.call(UNARY, h2.message(b"?"), (b"grpc-timeout", b"1S"))
            assert refused.status == (Code.RESOURCE_EXHAUSTED, "shed")

    serving(scene, *METHODS)
