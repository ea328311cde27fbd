"""A client that does not read its large responses is paused, costs little, and loses nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.memory import peak_bytes
from harness.processes import eventually
from tests.kit.clients import raw_h2 as h2
from tests.kit.clients.raw_h2_client import RawConnection
from tests.kit.clients.scraping import scrape
from tests.scenarios.abuse.attacks import GET_BIG, RANGE
from tests.scenarios.abuse.victim import BIG_BYTES, victim_server

pytestmark = pytest.mark.process

REQUEST_COUNT = 100
LISTED = 6  # keys; too many for the response to be built in memory
# Reads that start before backpressure applies.
MOST_UNSENT_BYTES = 64 * 1024 * 1024 + 12 * BIG_BYTES


LIST = h2.message(rpc.RangeRequest(key=b"l/", range_end=b"l0").SerializeToString())


def request_large_responses(client: RawConnection, request: bytes = GET_BIG) -> None:
    for one in range(1, 2 * REQUEST_COUNT, 2):
        client.send(h2.headers(one, h2.request_fields(RANGE)))
        client.send(h2.data(one, request, end_stream=True))


@pytest.mark.parametrize("message", [GET_BIG, LIST], ids=["key", "list"])
@pytest.mark.dqlite_only
def test_reads_are_paused_while_responses_are_unread(tmp_path: Path, message: bytes) -> None:
    with (
        victim_server(tmp_path, tls=False) as (server, bystander),
        RawConnection(server.address.client_port, (h2.INITIAL_WINDOW_SIZE, 0)) as slow,
    ):
        for number in range(LISTED):
            server.client.put(b"l/%d" % number, bytes(BIG_BYTES))
        before_bytes = peak_bytes(server.pid)
        request_large_responses(slow, message)
        eventually(lambda: scrape(server).value("dqlite_client_held_back_total"), "it is held back")
        for number in range(20):
            bystander.once(number)
        assert scrape(server).value("dqlite_client_unsent_bytes") < MOST_UNSENT_BYTES
        assert peak_bytes(server.pid) < before_bytes + 3 * MOST_UNSENT_BYTES
        assert slow.outcome == "served on"
        slow.send(h2.window_update(0, 2**30) + h2.settings((h2.INITIAL_WINDOW_SIZE, 2**30)))
        eventually(lambda: slow.listen(0.1) or slow.trailers == REQUEST_COUNT, "all is answered in the end")
        eventually(lambda: scrape(server).value("dqlite_client_unsent_bytes") == 0, "nothing is left to send")
        assert b"Traceback" not in server.log()


@pytest.mark.dqlite_only
def test_reads_resume_when_the_client_cancels_its_requests(tmp_path: Path) -> None:
    with (
        victim_server(tmp_path, tls=False) as (server, _),
        RawConnection(server.address.client_port, (h2.INITIAL_WINDOW_SIZE, 0)) as slow,
    ):
        request_large_responses(slow)
        eventually(lambda: scrape(server).value("dqlite_client_held_back_total"), "it is held back")
        slow.send(b"".join(h2.rst_stream(one) for one in range(1, 2 * REQUEST_COUNT, 2)))
        last = 2 * REQUEST_COUNT + 1
        slow.send(h2.headers(last, h2.request_fields(RANGE)))
        slow.send(h2.window_update(0, 2**30) + h2.window_update(last, 2**30))
        slow.send(h2.data(last, GET_BIG, end_stream=True))
        eventually(lambda: slow.listen(0.1) or slow.trailers == 1, "the last one is answered")
