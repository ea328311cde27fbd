"""The estimate of a receiver's size limit, and the header Retry-After."""

from __future__ import annotations

import pytest

from dqlite_py.sql.webhooks.messages import FULL_BATCH_BYTES
from dqlite_py.sql.webhooks.retries import SizeLimit, retry_time_s
from dqlite_py.sql.webhooks.sender import NO_RESPONSE

NOW_S = 1_700_000_000.0  # 2023-11-14 22:13:20 UTC


def send_backlog(limit: SizeLimit, receiver_bytes: int, attempts: int) -> int:
    """Send requests that are as large as the limit allows, and return how many were refused."""
    refused = 0
    for _ in range(attempts):
        size_bytes = min(limit.max_bytes, FULL_BATCH_BYTES)
        if size_bytes > receiver_bytes:
            refused += 1
            limit.lower(size_bytes)
        else:
            limit.record_success(size_bytes, has_backlog=True)
    return refused


def test_a_real_limit_is_rarely_exceeded_and_a_raised_one_is_found() -> None:
    limit = SizeLimit()
    assert send_backlog(limit, 5_000, 10_000) < 16
    assert send_backlog(limit, FULL_BATCH_BYTES, 5_000) == 0
    assert limit.max_bytes >= FULL_BATCH_BYTES


def test_the_limit_recovers_quickly_after_an_outage() -> None:
    limit = SizeLimit()
    send_backlog(limit, 0, 8)
    send_backlog(limit, FULL_BATCH_BYTES, 64)
    assert limit.max_bytes >= FULL_BATCH_BYTES


@pytest.mark.parametrize(
    ("size_bytes", "status", "attempts"),
    [
        (100_000, 413, 1),
        (100_000, NO_RESPONSE, 3),
        (100_000, 504, 3),
        (40_000, NO_RESPONSE, 10),  # the receiver has accepted more
        (500, NO_RESPONSE, None),
        (100_000, 503, None),
        (100_000, 429, None),
        (100_000, 401, None),
    ],
)
def test_the_size_is_suspected_only_after_enough_failures(size_bytes: int, status: int, attempts: int | None) -> None:
    limit = SizeLimit()
    limit.record_success(50_000, has_backlog=False)
    assert next((number for number in range(1, 100) if limit.record_failure(size_bytes, status)), None) == attempts


@pytest.mark.parametrize(
    ("header", "delay_s"),
    [
        ("120", 120),
        ("Tue, 14 Nov 2023 22:14:20 GMT", 60),
        ("Tuesday, 14-Nov-23 22:14:20 GMT", 60),
        ("Tue Nov 14 22:14:20 2023", 60),
        pytest.param("9" * 5_000, 3600, id="huge"),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 3600),
    ],
)
def test_retry_after_is_a_delay_or_a_date_of_up_to_an_hour(header: str, delay_s: float) -> None:
    assert retry_time_s(header, NOW_S) == NOW_S + delay_s


@pytest.mark.parametrize(
    "header", ["", "0", "-5", "nan", "soon", "Tue, 14 Nov 2023 22:00:00 GMT", f"1 Nov {'9' * 30} 22:00:00 GMT"]
)
def test_an_invalid_or_past_retry_after_is_ignored(header: str) -> None:
    assert retry_time_s(header, NOW_S) == 0
