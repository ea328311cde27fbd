"""An HTTP proxy in front of the S3 test server, which records requests and injects faults."""

from __future__ import annotations

import http.client
import ssl
import threading
from collections.abc import Callable
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from harness.bucket import HOST

FAULTS = ("unavailable", "lost-response", "truncated-response", "damaged-request")


class FaultInjectingProxy(ThreadingHTTPServer):
    """``choose_fault`` gets each request's method and path, and returns one of FAULTS or ""."""

    def __init__(self, upstream_port: int, tls: ssl.SSLContext | None = None) -> None:
        super().__init__((HOST, 0), _Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://{HOST}:{self.server_port}"
        self.upstream_port = upstream_port
        self.requests: list[str] = []
        self.client_ports: set[int] = set()
        self.response_bytes = 0
        self.choose_fault: Callable[[str], str] = lambda _: ""
        self._thread = threading.Thread(target=self.serve_forever, args=(0.02,))
        self._thread.start()

    def server_close(self) -> None:
        self.shutdown()
        self._thread.join()
        super().server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FaultInjectingProxy

    def forward(self) -> None:
        request = f"{self.command} {self.path}"
        self.server.requests.append(request)
        self.server.client_ports.add(self.client_address[1])
        fault = self.server.choose_fault(request)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if fault == "unavailable":
            self._respond(503, [("Content-Length", "0")], b"")
            return
        if fault == "damaged-request" and body:
            body = bytes([body[0] ^ 1]) + body[1:]
        headers = {name: value for name, value in self.headers.items() if name != "Expect"}
        with closing(http.client.HTTPConnection(HOST, self.server.upstream_port)) as upstream:
            upstream.request(self.command, self.path, body, headers)
            response = upstream.getresponse()
            content = response.read()
        kept = [header for header in response.getheaders() if header[0] != "Transfer-Encoding"]
        if response.getheader("Content-Length") is None:
            kept.append(("Content-Length", str(len(content))))
        if fault == "truncated-response":
            content = content[: len(content) // 2]
        if fault != "lost-response":
            self._respond(response.status, kept, content)
        if fault in ("lost-response", "truncated-response"):
            self.close_connection = True

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = forward  # noqa: N815

    def _respond(self, status: int, headers: list[tuple[str, str]], content: bytes) -> None:
        self.server.response_bytes += len(content)
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        """Keep the test's output free of access logs."""
