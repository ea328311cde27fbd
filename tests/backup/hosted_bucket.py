"""An S3 server in memory with the habits of hosted services, which SeaweedFS does not have.

It throttles, expires credentials, locks objects and archives them, and it counts what it sends.
"""

from __future__ import annotations

import os
import re
import threading
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import md5
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import takewhile
from typing import NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlsplit

import pytest

from dqlite_py.backup.storage import s3_client
from harness.bucket import BUCKET, HOST

PLACE = f"s3://{BUCKET}/edge"
WRITES = ("PutObject", "CreateMultipartUpload", "UploadPart", "CompleteMultipartUpload")
SLOW_DOWN = 503, "SlowDown"
_PREFIX = "edge/"
_PAGE_ENTRIES = 1000
_MODIFIED = "<LastModified>2026-06-01T12:00:00.000Z</LastModified>"


class Request(NamedTuple):
    operation: str
    name: str  # of the object in PLACE, or the prefix of a listing
    access_key: str


class _Response(NamedTuple):
    body: bytes = b""
    status: int = 200
    etag: str = ""


def _error(status: int, code: str) -> _Response:
    page = f"<Error><Code>{code}</Code><Message>{code}</Message></Error>" if code else "<html><p>Refused</p></html>"
    return _Response(page.encode(), status)


def _etag(content: bytes) -> str:
    return f'"{md5(content, usedforsecurity=False).hexdigest()}"'


class HostedBucket(ThreadingHTTPServer):
    """Holds the files of PLACE. ``refuse`` may return a status and an error code for a request."""

    def __init__(self) -> None:
        super().__init__((HOST, 0), _Handler)
        self.url = f"http://{HOST}:{self.server_port}"
        self.files: dict[str, bytes] = {}
        self.uploads: dict[str, tuple[str, dict[int, bytes]]] = {}  # the name and the parts, by id
        self.archived: set[str] = set()
        self.is_write_once = False
        self.access_keys = {"first"}
        self.region = "us-east-1"
        self.refuse: Callable[[Request], tuple[int, str] | None] = lambda _: None
        self.requests: list[Request] = []
        self.sent_bytes: Counter[str] = Counter()  # in the bodies of responses, by operation
        self.lock = threading.Lock()
        self._changes = 0
        self._sorted: list[str] = []  # the names; valid until a request or the test adds or removes a file
        self._sorted_count = 0, 0

    def environment(self) -> dict[str, str]:
        """Return the variables that direct a client here, and away from the machine's own settings."""
        return {
            "AWS_ENDPOINT_URL": self.url,
            "AWS_ENDPOINT_URL_S3": self.url,
            "AWS_ACCESS_KEY_ID": "first",
            "AWS_SECRET_ACCESS_KEY": "dummy-secret",
            "AWS_DEFAULT_REGION": self.region,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "NO_PROXY": "*",
            "no_proxy": "*",
        }

    def rotate_credentials(self, path: str) -> None:
        """Write new credentials to a file, and let the earlier ones expire."""
        key = f"key{len(self.requests)}"
        with open(f"{path}.new", "w") as file:
            file.write(f"[default]\naws_access_key_id={key}\naws_secret_access_key=dummy-secret\n")
        os.replace(f"{path}.new", path)
        self.access_keys = {key}

    def count(self, *operations: str) -> int:
        """Return the number of requests for these operations."""
        return sum(one.operation in operations for one in self.requests)

    def respond(self, request: Request, query: dict[str, str], body: bytes, byte_range: str) -> _Response:
        operation, name, access_key = request
        if refusal := self.refuse(request):
            return _error(*refusal)
        if access_key not in self.access_keys:
            return _error(400, "ExpiredToken")
        if self.is_write_once and name in self.files and operation in (*WRITES, "DeleteObject"):
            return _error(403, "RetentionPolicyNotMet")
        self._changes += operation in (*WRITES, "DeleteObject")
        if operation == "ListObjectsV2":
            return self._list(name, unquote(query.get("continuation-token", "")))
        if operation == "PutObject":
            self.files[name] = body
            return _Response(etag=_etag(body))
        if operation == "DeleteObject":
            self.files.pop(name, None)
            return _Response(status=204)
        if operation in ("GetObject", "HeadObject"):
            return self._read(operation, name, byte_range)
        return _Response() if operation == "HeadBucket" else self._multipart(operation, name, query, body)

    def _list(self, prefix: str, after: str) -> _Response:
        if self._sorted_count != (len(self.files), self._changes):
            self._sorted, self._sorted_count = sorted(self.files), (len(self.files), self._changes)
        start = max(bisect_left(self._sorted, prefix), bisect_right(self._sorted, after))
        names = list(takewhile(lambda name: name.startswith(prefix), self._sorted[start : start + _PAGE_ENTRIES + 1]))
        entries = "".join(
            f"<Contents><Key>{quote(_PREFIX + name)}</Key>{_MODIFIED}<ETag>{_etag(self.files[name])}</ETag>"
            f"<Size>{len(self.files[name])}</Size>"
            f"<StorageClass>{'GLACIER' if name in self.archived else 'STANDARD'}</StorageClass></Contents>"
            for name in names[:_PAGE_ENTRIES]
        )
        end = "<IsTruncated>false</IsTruncated>"
        if len(names) > _PAGE_ENTRIES:
            token = quote(names[_PAGE_ENTRIES - 1])
            end = f"<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>"
        return _Response(
            '<?xml version="1.0" encoding="UTF-8"?>\n<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">'
            f"<Name>{BUCKET}</Name><Prefix>{quote(_PREFIX + prefix)}</Prefix><Delimiter>/</Delimiter>"
            f"<KeyCount>{min(len(names), _PAGE_ENTRIES)}</KeyCount><MaxKeys>{_PAGE_ENTRIES}</MaxKeys>"
            f"<EncodingType>url</EncodingType>{end}{entries}</ListBucketResult>".encode()
        )

    def _read(self, operation: str, name: str, byte_range: str) -> _Response:
        if (content := self.files.get(name)) is None:
            return _error(404, "NoSuchKey")
        if operation == "GetObject" and name in self.archived:
            return _error(403, "InvalidObjectState")
        if span := re.fullmatch(r"bytes=(\d+)-(\d+)", byte_range):
            return _Response(content[int(span[1]) : int(span[2]) + 1], 206, _etag(content))
        return _Response(content, etag=_etag(content))

    def _multipart(self, operation: str, name: str, query: dict[str, str], body: bytes) -> _Response:
        if operation == "ListMultipartUploads":
            uploads = "".join(
                f"<Upload><Key>{_PREFIX}{file}</Key><UploadId>{one}</UploadId></Upload>"
                for one, (file, _) in self.uploads.items()
            )
            return _Response(f"<Result><IsTruncated>false</IsTruncated>{uploads}</Result>".encode())
        if operation == "CreateMultipartUpload":
            self.uploads[upload_id := os.urandom(8).hex()] = name, {}
            return _Response(f"<Result><UploadId>{upload_id}</UploadId></Result>".encode())
        if query["uploadId"] not in self.uploads:
            return _error(404, "NoSuchUpload")
        if operation == "UploadPart":
            self.uploads[query["uploadId"]][1][int(query["partNumber"])] = body
            return _Response(etag=_etag(body))
        _, parts = self.uploads.pop(query["uploadId"])
        if operation == "AbortMultipartUpload":
            return _Response(status=204)
        self.files[name] = b"".join(part for _, part in sorted(parts.items()))
        return _Response(f"<Result><ETag>{_etag(self.files[name])}</ETag></Result>".encode())

    def handle_error(self, *_: object) -> None:
        """A client that is killed breaks its connection."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: HostedBucket

    def serve(self) -> None:
        bucket, url, length = self.server, urlsplit(self.path), int(self.headers.get("Content-Length", 0))
        key, query = unquote(url.path).removeprefix(f"/{BUCKET}").lstrip("/"), dict(parse_qsl(url.query, True))
        if len(body := self.rfile.read(length)) < length:
            self.close_connection = True
            return
        access_key, region = re.findall(r"Credential=(\w+)/\d+/([\w-]+)", self.headers["Authorization"])[0]
        name = (key or query.get("prefix", "")).removeprefix(_PREFIX)
        request = Request(self._operation(key, query), name, access_key)
        with bucket.lock:
            bucket.requests.append(request)
            response = _error(400, "AuthorizationHeaderMalformed")
            if region == bucket.region:
                response = bucket.respond(request, query, body, self.headers.get("Range", ""))
            sent = b"" if self.command == "HEAD" else response.body
            bucket.sent_bytes[request.operation] += len(sent)
        self.send_response_only(response.status)
        self.send_header("Content-Length", str(len(response.body)))
        if name in bucket.archived:
            self.send_header("x-amz-storage-class", "GLACIER")
        if response.etag:
            self.send_header("ETag", response.etag)
        self.end_headers()
        self.wfile.write(sent)

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = serve  # noqa: N815

    def _operation(self, key: str, query: dict[str, str]) -> str:
        if "uploads" in query:
            return "CreateMultipartUpload" if key else "ListMultipartUploads"
        if "uploadId" in query:
            return {"PUT": "UploadPart", "POST": "CompleteMultipartUpload"}.get(self.command, "AbortMultipartUpload")
        if key:
            return f"{self.command.title()}Object"
        return "HeadBucket" if self.command == "HEAD" else "ListObjectsV2"

    def log_message(self, *_: object) -> None:
        """Keep the test's output free of access logs."""


@contextmanager
def hosted_bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[HostedBucket]:
    """Run a bucket, and direct this process to it."""
    with HostedBucket() as bucket:
        thread = threading.Thread(target=bucket.serve_forever, args=(0.02,))
        thread.start()
        for name, value in bucket.environment().items():
            monkeypatch.setenv(name, value)
        try:
            yield bucket
        finally:
            s3_client.close_idle_connections()
            bucket.shutdown()
            thread.join()


def use_credentials_file(monkeypatch: pytest.MonkeyPatch, bucket: HostedBucket, path: str) -> None:
    """Make this process read its credentials from a file, which ``rotate_credentials`` replaces."""
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", path)
    bucket.rotate_credentials(path)
