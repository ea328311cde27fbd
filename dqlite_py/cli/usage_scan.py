"""Reading a usage report from the servers of a cluster."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Final

from dqlite_py.admin.remote.endpoints import CallRefused, ServerTarget
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection
from dqlite_py.server.status.usage import UsageReport

CHUNK_TIMEOUT_S: Final = 15.0


def scan_cluster(targets: Sequence[ServerTarget], report: UsageReport, timeout_s: float = math.inf) -> None:
    """Complete ``report``. If a server fails, the next of ``targets`` continues the scan.

    Raises CallRefused if all of them fail, or if ``timeout_s`` has passed.
    """
    deadline_s, failures = time.monotonic() + timeout_s, []
    for target in targets:
        try:
            with ServerConnection(target) as server:
                while report.next_request is not None:
                    if time.monotonic() > deadline_s:
                        raise CallRefused(f"counting the keys takes more than {timeout_s:g} s")
                    report.add(server.call(report.next_request, min(CHUNK_TIMEOUT_S, timeout_s)))
        except ServerCallFailed as error:
            failures.append(error)
        else:
            return
    raise failures[0]


def describe_largest_consumer(targets: Sequence[ServerTarget], timeout_s: float = math.inf) -> str:
    """Return a sentence that names the largest consumer which the user may read, or says why it is unknown."""
    report = UsageReport()
    try:
        scan_cluster(targets, report, timeout_s)
    except CallRefused as error:
        return f"The largest consumer is unknown ({error.message})"
    return report.describe_largest() or "There are no keys that you may read"
