"""A probe that measures the latency of small requests while another client does heavy work.

``python -m bench.latency_probe HOST:PORT`` reads commands from standard input: "go" starts
measuring, and "stop" ends it and prints the latencies. The probe reads one key and puts one key, on
separate connections, and pauses after every response.
"""

from __future__ import annotations

import gc
import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from bench.blocking_client import BlockingGrpcClient
from bench.failures import CannotMeasure
from bench.load import summarize_latencies
from bench.wire import METHODS, encode_request

KINDS = ("range", "put")
KEY = b"beside"
PAUSE_S = 0.005
CALL_TIMEOUT_S = 300.0
STOPPED_S = CALL_TIMEOUT_S + 30.0


class ProbeThread:
    """A thread that repeats one kind of call and records its latencies while ``active`` is set."""

    def __init__(self, endpoint: str, kind: str) -> None:
        self.latencies_s: list[float] = []
        self.errors = 0
        self.active = threading.Event()
        self.idle = threading.Event()
        self._endpoint = endpoint
        self._kind = kind
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        body = encode_request(self._kind, KEY, b"v" * 256)
        while True:
            self.idle.set()
            self.active.wait()
            self.idle.clear()
            try:
                with BlockingGrpcClient(self._endpoint, CALL_TIMEOUT_S) as caller:
                    # unmeasured, because it completes the connection setup.
                    caller.call(METHODS[self._kind], body)
                    while self.active.is_set():
                        began_s = time.perf_counter()
                        caller.call(METHODS[self._kind], body)
                        self.latencies_s.append(time.perf_counter() - began_s)
                        time.sleep(PAUSE_S)
            except (CannotMeasure, OSError):
                self.errors += 1
                time.sleep(PAUSE_S)


def main() -> None:
    """Execute the "go" and "stop" commands that the parent process writes to standard input."""
    gc.disable()
    probes = {kind: ProbeThread(sys.argv[1], kind) for kind in KINDS}
    began_s = 0.0
    for line in sys.stdin:
        if line == "go\n":
            began_s = time.perf_counter()
            for probe in probes.values():
                probe.latencies_s, probe.errors = [], 0
                probe.active.set()
        else:
            seconds = time.perf_counter() - began_s
            for probe in probes.values():
                probe.active.clear()
            summaries = {}
            for kind, probe in probes.items():
                probe.idle.wait()
                summaries[kind] = summarize_latencies(probe.latencies_s, probe.errors, seconds)
            print(json.dumps(summaries), flush=True)


class LatencyProbeProcess:
    """Runs the latency probe in a subprocess, against the member at ``endpoint``."""

    def __init__(self, endpoint: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "bench.latency_probe", endpoint],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    @property
    def pid(self) -> int:
        return self._process.pid

    def measure_during(self, work: Callable[[], Any]) -> dict[str, Any]:
        """Run ``work`` and return the latencies that the probe measured meanwhile."""
        self._send_command("go\n")
        try:
            work()
        finally:
            self._send_command("stop\n")
            assert self._process.stdout is not None
            summaries: dict[str, Any] = json.loads(self._process.stdout.readline())
        return summaries

    def _send_command(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line)
        self._process.stdin.flush()

    def close(self) -> None:
        """Kill the probe's process."""
        self._process.kill()
        self._process.communicate()


if __name__ == "__main__":
    main()
