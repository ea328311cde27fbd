"""Asks one member for its readiness over HTTPS. ``http.client`` would cost the proxy more memory than this client."""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Callable, Sequence
from io import BufferedRWPair
from typing import Final, NamedTuple

from dqlite_py.lib.system.handoff import MAX_MESSAGE_BYTES, REPORT_PATH, URGENT_REPORT_INTERVAL_S, Report
from dqlite_py.server.proxy.files import ProxyFiles
from dqlite_py.server.proxy.relay import connect
from dqlite_py.server.proxy.routing import MAX_BUSY_S, State

RECONNECT_INTERVAL_S: Final = 0.25
TLS_RETRY_INTERVAL_S: Final = 2.0  # the other side logs each failed handshake
_MAX_HEADERS: Final = 100
_OK: Final = 200


class Observation(NamedTuple):
    """The result of one attempt to get a member's report."""

    url: str
    state: State
    report: Report
    at_s: float

    @classmethod
    def of(cls, url: str, report: Report) -> Observation:
        """Return the observation of a report that has just arrived."""
        return cls(url, State.UNREADY if report.problem else State.READY, report, time.monotonic())

    @classmethod
    def failure(cls, url: str, problem: str, state: State = State.UNREACHABLE) -> Observation:
        """Return the observation of an attempt that has just failed."""
        return cls(url, state, Report(problem), time.monotonic())


class Probe:
    """Observes one member until it is stopped. The proxy's main thread sets the public attributes."""

    def __init__(self, url: str, files: ProxyFiles, publish: Callable[[Observation], None]) -> None:
        self._url = url
        self._files = files
        self._publish = publish
        self.interval_s = URGENT_REPORT_INTERVAL_S
        self.draining_ports: Sequence[int] = ()  # the source ports of the relays that the member should drain
        self.is_stopped = False

    def run(self) -> None:
        """Publish observations, and reconnect after each failure. Blocks."""
        while not self.is_stopped:
            try:
                self._observe()
            except (OSError, ValueError, LookupError, TypeError) as error:
                state = State.STRANGER if isinstance(error, ssl.SSLCertVerificationError) else State.UNREACHABLE
                self._publish(Observation.failure(self._url, str(error), state))
                time.sleep(TLS_RETRY_INTERVAL_S if isinstance(error, ssl.SSLError) else RECONNECT_INTERVAL_S)

    def _observe(self) -> None:
        if (tls := self._files.tls) is None:
            raise ConnectionError("the proxy has no certificate")
        with connect(self._url) as plain, tls.wrap_socket(plain) as secure, secure.makefile("rwb") as stream:
            secure.settimeout(MAX_BUSY_S)
            while not self.is_stopped:
                status, body = _request_report(stream, json.dumps(self.draining_ports))
                report = Report.decode(body) if status == _OK else Report(f"it responds with HTTP status {status}")
                if len({report.cluster_id, self._files.cluster_id} - {0}) > 1:  # two clusters can share a CA
                    self._publish(Observation.failure(self._url, "it belongs to another cluster", State.STRANGER))
                else:
                    self._publish(Observation.of(self._url, report))
                time.sleep(self.interval_s)


def _request_report(stream: BufferedRWPair, body: str) -> tuple[int, bytes]:
    """Return the status and body of the response. Raises OSError, ValueError and LookupError."""
    stream.write(
        f"POST {REPORT_PATH} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()
    )
    stream.flush()
    if not (status_line := stream.readline(MAX_MESSAGE_BYTES)):
        raise ConnectionError("it has closed the connection")
    length = -1
    for _number in range(_MAX_HEADERS):
        name, _, value = stream.readline(MAX_MESSAGE_BYTES).strip().partition(b":")
        if not name:
            break
        if name.lower() == b"content-length":
            length = int(value)
    if not 0 <= length <= MAX_MESSAGE_BYTES:
        raise ValueError("its response has no valid length")
    return int(status_line.split()[1]), stream.read(length)
