"""Large messages are converted to and from JSON in a worker thread."""

from __future__ import annotations

import asyncio
import base64
import threading
from collections.abc import Callable
from typing import Any

import pytest

from dqlite_py.server.api import gateway
from tests.server.api.fake_gateway import FakeGateway

KEY_BYTES = 300


@pytest.mark.parametrize(
    ("path", "limit_bytes", "is_offloaded"),
    [("/v3/kv/range", KEY_BYTES, True), ("/v3/kv/range", 10 * KEY_BYTES, False), ("/v3/lease/keepalive", 1, True)],
)
def test_large_messages_are_converted_off_the_event_loop(
    monkeypatch: pytest.MonkeyPatch, path: str, limit_bytes: int, is_offloaded: bool
) -> None:
    threads: list[tuple[str, bool]] = []

    def noting(work: Callable[..., Any]) -> Callable[..., Any]:
        def noted(*arguments: Any) -> Any:
            here = threading.current_thread() is not threading.main_thread()
            threads.append((work.__name__, here))
            return work(*arguments)

        return noted

    monkeypatch.setattr(gateway, "OFFLOAD_THRESHOLD_BYTES", limit_bytes)
    for work in (gateway.from_json, gateway.to_json):
        monkeypatch.setattr(gateway, work.__name__, noting(work))
    body = b'{"key":"%s","ID":1}' % base64.b64encode(bytes(KEY_BYTES))

    async def scene() -> None:
        response = await FakeGateway().post(path, body)
        assert response.status == 200

    asyncio.run(scene())
    assert threads == [("from_json", is_offloaded), ("to_json", is_offloaded)]
