"""Load generation with h2load (Debian's nghttp2-client), which repeats one request body.

It therefore puts or reads a single key, whereas ``bench.load`` rotates keys and values. h2load
treats HTTP status 200 as success and ignores the gRPC status, so successes are counted separately:
puts by the store's revision, and reads by the bytes received.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.failures import CannotMeasure
from bench.load import summarize_latencies
from bench.measure import spread_concurrency
from bench.wire import METHODS, VALUE_BYTES, encode_request, with_grpc_prefix
from harness.processes import ServerProcess

ONE_KEY = b"bench/one-key"
IN_MEMORY = Path("/dev/shm")  # h2load's logs must not count as bytes written to disk
GRACE_S = 30.0
GRPC_PREFIX_BYTES = 5


@dataclass(frozen=True)
class H2loadResult:
    """The measurements of one h2load process."""

    seconds: float
    done: int
    not_2xx: int
    response_bytes: int
    latencies_s: list[float]


def parse_h2load_output(output: str, log: str) -> H2loadResult:
    """Parse h2load's output and log file. Raises CannotMeasure if the output has no result.

    Each log line has the start in µs since 1970, the HTTP status, and the latency in µs.
    """
    finished = re.search(r"finished in ([\d.]+)(us|ms|s|m|h)\b", output)
    requests = re.search(r"requests: \d+ total, \d+ started, (\d+) done, (\d+) succeeded", output)
    traffic = re.search(r"traffic:.*\((\d+)\) data", output)
    if finished is None or requests is None or traffic is None:
        raise CannotMeasure(f"h2load printed no result: {output.strip()[-400:]!r}")
    unit_s = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}[finished[2]]
    rows = [line.split("\t") for line in log.splitlines()]
    return H2loadResult(
        seconds=float(finished[1]) * unit_s,
        done=int(requests[1]),
        not_2xx=int(requests[1]) - int(requests[2]),
        response_bytes=int(traffic[1]),
        latencies_s=[int(row[2]) / 1e6 for row in rows if row[1] == "200"],
    )


def command(member: ServerProcess, kind: str, streams: int, seconds: float, scratch: Path) -> list[str]:
    """Return h2load's command line for one connection with ``streams`` requests in flight."""
    return [
        "h2load",
        "--clients=1",
        f"--max-concurrent-streams={streams}",
        f"--duration={round(1000 * seconds)}ms",
        f"--data={scratch / 'body'}",
        "--header=content-type: application/grpc",
        "--header=te: trailers",
        f"--log-file={scratch / member.name}",
        f"http://{member.address.client}{METHODS[kind]}",
    ]


def count_failures(member: ServerProcess, kind: str, message: bytes, seen: H2loadResult) -> int:
    """Return the number of failed requests. For reads it is derived from the bytes received."""
    if kind == "put":
        return seen.not_2xx
    response_bytes = GRPC_PREFIX_BYTES + len(member.client.raw(METHODS[kind], message))
    return max(seen.not_2xx, round(seen.done - seen.response_bytes / response_bytes))


def run(members: Sequence[ServerProcess], kind: str, concurrency: int, seconds: float) -> dict[str, Any]:
    """Spread ``concurrency`` streams over the members, one h2load each, and merge the results.

    Raises CannotMeasure if h2load is missing or fails.
    """
    if shutil.which("h2load") is None:
        raise CannotMeasure("h2load is not installed (Debian: apt install nghttp2-client)")
    message = encode_request(kind, ONE_KEY, os.urandom(VALUE_BYTES))
    place = IN_MEMORY if IN_MEMORY.is_dir() else None
    with tempfile.TemporaryDirectory(prefix="h2load-", dir=place) as directory:
        scratch = Path(directory)
        (scratch / "body").write_bytes(with_grpc_prefix(message))
        started = [
            (
                member,
                subprocess.Popen(
                    command(member, kind, streams, seconds, scratch),
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    text=True,
                ),
            )
            for member, streams in spread_concurrency(members, concurrency)
        ]
        seen, errors = [], 0
        try:
            for member, process in started:
                output, _ = process.communicate(timeout=seconds + GRACE_S)
                if process.returncode:
                    raise CannotMeasure(f"h2load: exit {process.returncode}: {output[-400:]!r}")
                log = scratch / member.name
                seen.append(parse_h2load_output(output, log.read_text() if log.exists() else ""))
                errors += count_failures(member, kind, message, seen[-1])
        except subprocess.TimeoutExpired:
            raise CannotMeasure(f"h2load did not exit within {GRACE_S} s after its deadline") from None
        finally:
            for _, process in started:
                process.kill()
                process.wait()
    latencies_s = [latency for each in seen for latency in each.latencies_s]
    return summarize_latencies(latencies_s, errors, max(each.seconds for each in seen))
