"""Creates config maps through the API server of the machine on which it runs.

Usage: python3 -I client.py WRITERS SECONDS PAUSE_S TIMEOUT_S

It prints an empty line when it has connected and begins, and its results as JSON at the end.
If SECONDS is "inf", it runs until its standard input is closed. It needs only the standard library.
"""

from __future__ import annotations

import json
import math
import os
import ssl
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from itertools import pairwise
from typing import Any, NamedTuple

TLS_DIRECTORY = "/var/lib/rancher/k3s/server/tls"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
VALUE_BYTES = 2000
MAX_OVERTIME_S = 120.0


class Attempt(NamedTuple):
    sent_s: float
    done_s: float
    error: str = ""


def create(connection: HTTPSConnection) -> None:
    """Create a config map whose content is random, so that it compresses only to half its size."""
    body = {"metadata": {"name": os.urandom(8).hex()}, "data": {"value": os.urandom(VALUE_BYTES // 2).hex()}}
    try:
        connection.request("POST", CONFIG_MAPS, json.dumps(body).encode(), {"Content-Type": "application/json"})
        response = connection.getresponse()
        content = response.read()
    except (OSError, HTTPException):
        connection.close()  # the next request reconnects
        raise
    if response.status != HTTPStatus.CREATED:
        raise HTTPException(f"status {response.status}: {content[:200]!r}")


def repeat(request: Callable[[], None], end_s: Callable[[], float], pause_s: float) -> list[Attempt]:
    """Repeat a request until it succeeds after ``end_s()``, so that the end never cuts an outage short.

    Raises TimeoutError if it still fails MAX_OVERTIME_S later.
    """
    attempts = []
    while True:
        sent_s, error = time.monotonic(), ""
        try:
            request()
        except (OSError, HTTPException) as failure:
            error = repr(failure)
        done_s = time.monotonic()
        attempts.append(Attempt(sent_s, done_s, error))
        if not error and done_s >= end_s():
            return attempts
        if done_s >= end_s() + MAX_OVERTIME_S:
            raise TimeoutError(f"creates did not resume: {error}")
        time.sleep(pause_s)


def summarize(attempts: Sequence[Attempt]) -> dict[str, Any]:
    """Return the results of all writers' attempts, of which at least one succeeded."""
    created = [one for one in attempts if not one.error]
    times_s = [min(one.sent_s for one in attempts), *sorted(one.done_s for one in created)]
    pause_s, pause_began_s = max((later - earlier, earlier) for earlier, later in pairwise(times_s))
    return {
        "creates": len(created),
        "seconds": times_s[-1] - times_s[0],
        "longest_pause_s": pause_s,
        "pause_began_s": pause_began_s,
        "failures": len(attempts) - len(created),
        "min_latency_ms": 1000 * min(one.done_s - one.sent_s for one in created),
        "errors": sorted({one.error for one in attempts if one.error}),
    }


def main(writers: int, seconds: float, pause_s: float, timeout_s: float) -> None:
    context = ssl.create_default_context(cafile=f"{TLS_DIRECTORY}/server-ca.crt")
    context.load_cert_chain(f"{TLS_DIRECTORY}/client-admin.crt", f"{TLS_DIRECTORY}/client-admin.key")
    connections = [HTTPSConnection("127.0.0.1", 6443, context=context, timeout=timeout_s) for _ in range(writers)]
    for connection in connections:
        connection.connect()
    print(flush=True)
    end_s = time.monotonic() + seconds
    with ThreadPoolExecutor(writers) as pool:
        histories = pool.map(
            lambda connection: repeat(partial(create, connection), lambda: end_s, pause_s), connections
        )
        if math.isinf(seconds):
            sys.stdin.read()
            end_s = time.monotonic()
        print(json.dumps(summarize([attempt for history in histories for attempt in history])))


if __name__ == "__main__":
    main(int(sys.argv[1]), *map(float, sys.argv[2:]))
