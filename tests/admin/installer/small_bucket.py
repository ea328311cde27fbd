"""An S3 endpoint on a test machine's loopback interface, with one bucket in memory and no authentication.

It ignores the host of a request, so it also acts as an HTTP proxy that leads to the bucket.
"""

from __future__ import annotations

import zlib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

PORT = 9000
URL = f"http://127.0.0.1:{PORT}"
CLOSED_URL = f"http://127.0.0.1:{PORT + 1}"
CREDENTIALS = "AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret"
START = (
    "systemd-run --quiet --unit=bucket /usr/local/bin/python3 -I "
    "/srv/dqlite_py/tests/admin/installer/small_bucket.py && "
    f"curl -sS --retry 60 --retry-delay 1 --retry-connrefused -o /dev/null {URL}"
)
_objects: dict[str, bytes] = {}


class Handler(BaseHTTPRequestHandler):
    """Stores whole objects. A multipart upload can only be started and aborted, as the server's probe does."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        key, query = "/".join(unquote(url.path).split("/")[2:]), parse_qs(url.query, keep_blank_values=True)
        status, body = self._respond(key, query, self.rfile.read(int(self.headers["Content-Length"] or 0)))
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", f'"{zlib.crc32(_objects.get(key, b"")):x}"')
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def _respond(self, key: str, query: dict[str, list[str]], content: bytes) -> tuple[int, bytes]:
        if "uploads" in query:
            return 200, b"<Result><UploadId>1</UploadId></Result>"
        if not key:
            found = {name: one for name, one in _objects.copy().items() if name.startswith(*query.get("prefix", [""]))}
            rows = (f"<Contents><Key>{name}</Key><Size>{len(one)}</Size></Contents>" for name, one in found.items())
            return 200, f"<Result>{''.join(rows)}</Result>".encode()
        if self.command == "PUT":
            _objects[key] = content
            return 200, b""
        if self.command == "DELETE":
            _objects.pop(key, None)
            return 204, b""
        return (200, _objects[key]) if key in _objects else (404, b"")


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever()
