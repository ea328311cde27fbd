"""The webhook checker allows duplicates, and detects gaps, changed events and wrong signatures."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen.checkers.webhook import check_webhook
from tests.tools.jepsen.history_builder import HistoryBuilder


def request(previous: str | None, sequences: str, content: int = 0, *, is_signed: bool = True) -> dict[str, Any]:
    return {"previous": previous, "events": [[one, content] for one in sequences], "is_signed": is_signed}


@pytest.mark.parametrize(
    ("last", "is_valid"),
    [
        (request("d", "e"), True),
        (request("a", "bde"), True),
        (request(None, "a"), True),
        (request("e", "f"), False),
        (request("b", "c"), False),
        (request("b", "d", content=1), False),
        (request("d", "e", is_signed=False), False),
    ],
)
def test_only_unchanged_duplicates_and_continuations_are_valid(last: dict[str, Any], is_valid: bool) -> None:
    log = HistoryBuilder()
    log.do("feed", None, [], key="0", requests=[request(None, "a"), request("a", "bd")])
    log.do("feed", None, [], key="0", requests=[last])
    assert check_webhook(log.operations).valid is is_valid
