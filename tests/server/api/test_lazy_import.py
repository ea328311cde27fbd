"""SQL over HTTP is imported on first use, without stalling the event loop."""

from __future__ import annotations

import asyncio
import threading
from typing import Any
from unittest.mock import Mock

import pytest

from dqlite_py.server import ports


def test_the_first_sql_requests_over_http_do_not_import_on_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    importers, served = [], []

    async def handler(request: Any, _response: Any) -> None:
        served.append(request)

    def record_import() -> Mock:
        importers.append(threading.current_thread())
        return Mock(return_value=handler)

    async def main() -> None:
        pages = ports.LazySqlHttpHandler({}, Mock(), Mock(), 1000)
        await asyncio.gather(*(pages(number, Mock()) for number in range(3)))

    monkeypatch.setattr(ports, "_import_sql_http", record_import)
    asyncio.run(main())
    assert served == [0, 1, 2]
    assert len(importers) == 1
    assert importers[0] is not threading.current_thread()
