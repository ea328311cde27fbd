"""A stand-in for a member that is ready, but fails each POST in the way that its path names.

It prints the path of each POST that it has read.
"""

from __future__ import annotations

import socket
import struct
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

RESPONSES = {
    "ok": b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
    "close": b"",
    "reset": b"",
    "junk": b"junk\r\n\r\n",
    "cut": b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{",
    **{str(status): b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % status for status in (408, 425, 500, 503, 504)},
}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.wfile.write(RESPONSES["ok"])

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        print(self.path, flush=True)
        fault = self.path.split("/")[1]
        if fault == "hang":
            self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            threading.Event().wait()
        self.wfile.write(RESPONSES[fault])
        self.close_connection = fault != "ok"
        if fault == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()


if __name__ == "__main__":
    with ThreadingHTTPServer(("", 2379), Handler) as server:
        print("listening", flush=True)
        server.serve_forever()
