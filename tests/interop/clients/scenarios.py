"""The scenarios that every client runs against the server, and their expected results.

A client is a program. It receives an endpoint, scenario names and two counts, and prints one line
of JSON per scenario: ``{"scenario": NAME, ...results}``. Programs in four languages run the same
scenarios, so the expectations are defined once, here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

REQUEST_LIMIT_BYTES = 1_572_864  # etcd's --max-request-bytes
MESSAGE_LIMIT_BYTES = REQUEST_LIMIT_BYTES + 512 * 1024  # the limit of etcd's transport
READ_BACK_BYTES = 1_500_000


@dataclass(frozen=True)
class RepeatCounts:
    """The number of repetitions in the sequential and the concurrent scenario."""

    sequential: int
    concurrent: int


QUICK = RepeatCounts(sequential=300, concurrent=100)
LONG = RepeatCounts(sequential=10_000, concurrent=1_000)

# Put and Range of one key; an error from the service; an unknown method.
UNARY = {
    "value": "unary value",
    "refused": "INVALID_ARGUMENT etcdserver: key is not provided",
    "unknown_method": "UNIMPLEMENTED",
}
# Health.Watch: the first message, and then a cancellation by the client.
SERVER_STREAM = {"status": "SERVING", "end": "CANCELLED"}
# Two watchers on one stream see a put, and one is cancelled. The client closes LeaseKeepAlive after
# two requests for a missing lease, and the stream ends with OK after two responses.
BIDI = {"created": 2, "events": 2, "canceled": 1, "renewals": [0, 0], "end": "OK"}
# The client cancels a watch, and the connection stays usable.
CANCEL = {"end": "CANCELLED", "after": "still here"}
# A watch with a deadline of 300 ms, after which the connection stays usable.
DEADLINE = {"end": "DEADLINE_EXCEEDED", "after": "still here"}
# A large value is written and read back, and two are read in one response. A message at the
# transport's limit is served, but a Put of that size is refused by the service, and a message one
# byte larger by the transport. The connection stays usable.
LARGE = {
    "read_back": READ_BACK_BYTES,
    "both": 2 * READ_BACK_BYTES,
    "at_limit": 0,
    "put_at_limit": "INVALID_ARGUMENT etcdserver: request is too large",
    "over_limit": "RESOURCE_EXHAUSTED",
    "after": "still here",
}


def expected(counts: RepeatCounts) -> dict[str, dict[str, Any]]:
    """Return what each scenario must print."""
    return {
        "unary": UNARY,
        "server_stream": SERVER_STREAM,
        "bidi": BIDI,
        "cancel": CANCEL,
        "deadline": DEADLINE,
        "large": LARGE,
        "sequential": {"answered": counts.sequential},
        "concurrent": {"created": counts.concurrent, "events": counts.concurrent},
    }
