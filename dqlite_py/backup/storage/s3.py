"""Objects in an S3 bucket, addressed as s3://BUCKET/KEY.

The endpoint and the credentials come from the usual AWS sources: variables such as
``AWS_ENDPOINT_URL_S3`` and ``AWS_ACCESS_KEY_ID``, the configuration files, or the machine's role.
Every function blocks, is thread-safe, and reports a failure as an OSError whose ``strerror`` is
one line. A missing object is a FileNotFoundError; a missing bucket is not.
"""

from __future__ import annotations

import errno
import io
import threading
import time
from base64 import b64encode
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import closing, contextmanager, suppress
from functools import partial
from hashlib import md5
from typing import Any, Final, NamedTuple

from dqlite_py.backup.storage import s3_client
from dqlite_py.backup.storage.s3_client import MISSING_BOTO3_MESSAGE as MISSING_BOTO3_MESSAGE
from dqlite_py.backup.storage.s3_client import NOT_S3_MESSAGE, TransientError
from dqlite_py.lib.loop.daemon_thread import start_daemon_thread

SCHEME: Final = "s3://"
_FIRST_RANGE_BYTES: Final = 64 << 10  # enough for a manifest and the ZIP directory
_MAX_RANGE_BYTES: Final = 16 << 20
_RANGE_GROWTH: Final = 16
_READ_BYTES: Final = 64 << 10  # at most this much of a download is lost with its connection
_PART_BYTES: Final = 5 << 20  # the minimum of S3, because a broken connection costs the current part
_PLANNED_PARTS: Final = 9_000  # of at most 10,000; the size of an object is only an estimate
_FAST_PART_S: Final = 5.0
_TICK_INTERVAL_S: Final = 0.1
_ARCHIVE_CLASSES: Final = ("GLACIER", "DEEP_ARCHIVE")
_REQUIRED_FIELDS: Final = {
    "put_object": "ETag",
    "upload_part": "ETag",
    "complete_multipart_upload": "ETag",
    "create_multipart_upload": "UploadId",
    "head_object": "ContentLength",
}


class FileVersion(NamedTuple):
    """The state of an object or a file in a listing."""

    size_bytes: int
    tag: str | None  # changes with the content; an object's ETag without quotes. None if it was never listed
    is_archived: bool = False


def is_s3_url(path: str) -> bool:
    """Return whether ``path`` is an S3 URL."""
    return path.startswith(SCHEME)


def split_url(path: str) -> tuple[str, str]:
    """Return the bucket and the key of an S3 URL."""
    bucket, _, key = path.removeprefix(SCHEME).partition("/")
    return bucket, key.strip("/")


@contextmanager
def open_upload(
    path: str, tick: Callable[[], None], expected_bytes: int, *, is_revocable: bool
) -> Iterator[Callable[[bytes], None]]:
    """Yield a function that appends to an object, which appears atomically when the block ends.

    ``expected_bytes`` selects the size of the parts; the object can always have 48 GiB. ``tick`` is
    called while a request is running, and may raise to cancel. If it or the block raises, the
    uploaded parts are discarded.

    A single PUT can still arrive after its failure, from the buffers of the network. With
    ``is_revocable``, even a small object is a multipart upload, which cannot appear after its abort.
    """
    upload = _Upload(path, tick, max(_PART_BYTES, expected_bytes // _PLANNED_PARTS))
    try:
        yield upload.write
        upload.complete(is_revocable=is_revocable)
    except BaseException as error:
        try:
            upload.abort()
        except OSError as abort_error:
            error.add_note(f"the multipart upload was not aborted: {abort_error.strerror}")
        raise


def get_object(path: str) -> bytes:
    """Return an object, with one GET unless the connection breaks."""
    return _Download(path).run()


def open_object(path: str) -> io.BufferedReader:
    """Return an object as a seekable file that downloads only the ranges that are read."""
    return io.BufferedReader(_RangeReader(path), 8 << 10)  # the default of Python 3.14 would download more


def list_objects(directory: str, prefix: str = "") -> dict[str, FileVersion]:
    """Return the objects directly below ``directory`` whose names begin with ``prefix``."""
    try:
        entries = _entries("list_objects_v2", "Contents", "Size", directory, prefix)
    except PermissionError:
        if not prefix:
            raise
        entries = _entries("list_objects_v2", "Contents", "Size", directory)  # a policy may allow only this prefix
    return {name: _version(entry["Size"], entry) for name, entry in entries if name.startswith(prefix)}


def object_version(path: str) -> FileVersion:
    """Return what a listing would show of one object."""
    head = _request("head_object", path)
    return _version(head["ContentLength"], head)


def _version(size_bytes: int, fields: Any) -> FileVersion:
    return FileVersion(size_bytes, fields.get("ETag", "").strip('"'), fields.get("StorageClass") in _ARCHIVE_CLASSES)


def delete(path: str) -> None:
    """Delete an object. A missing object is not an error."""
    _request("delete_object", path)


def start_upload(path: str) -> str:
    """Start a multipart upload and return its id."""
    return str(_request("create_multipart_upload", path)["UploadId"])


def unfinished_uploads(directory: str) -> list[tuple[str, str]]:
    """Return the object name and id of each multipart upload directly below ``directory``."""
    entries = _entries("list_multipart_uploads", "Uploads", "UploadId", directory)
    return [(name, entry["UploadId"]) for name, entry in entries]


def abort_upload(path: str, upload_id: str) -> None:
    """Discard a multipart upload, without waiting for an outage to end. One that has ended is not an error."""
    bucket, key = split_url(path)
    with suppress(FileNotFoundError):
        s3_client.call(
            bucket, lambda to: to.abort_multipart_upload(Bucket=bucket, Key=key, UploadId=upload_id), waits=False
        )


def _entries(operation: str, field: str, required: str, directory: str, name_prefix: str = "") -> list[tuple[str, Any]]:
    """Run a paginated S3 listing, and return the name and the fields of each item directly below ``directory``.

    Each item must have the field ``required``.
    """
    bucket, key = split_url(directory)
    prefix = f"{key}/" if key else ""

    def list_all(client: Any) -> list[tuple[str, Any]]:
        named = []
        for page in client.get_paginator(operation).paginate(Bucket=bucket, Prefix=prefix + name_prefix, Delimiter="/"):
            s3_client.record_progress()
            entries = (entry for entry in page.get(field, ()) if entry["Key"].startswith(prefix))
            named += [(entry["Key"].removeprefix(prefix), entry) for entry in entries]
        # Some services ignore the delimiter for uploads; consoles store a directory as an object.
        return [(name, entry) for name, entry in named if name and "/" not in name]

    items = s3_client.call(bucket, list_all)
    if any(required not in entry for _, entry in items):
        raise OSError(errno.EPROTO, NOT_S3_MESSAGE)
    return items


def _request(operation: str, path: str, body: _Body | None = None, **parameters: Any) -> Any:
    bucket, key = split_url(path)

    def send(client: Any) -> Any:
        content = {} if body is None else body.parameters()
        return getattr(client, operation)(Bucket=bucket, Key=key, **content, **parameters)

    response = s3_client.call(bucket, send, 0 if body is None else body.size_bytes)
    # A web server that responds 200 to everything must not pass for a successful upload.
    if operation in _REQUIRED_FIELDS and _REQUIRED_FIELDS[operation] not in response:
        raise OSError(errno.EPROTO, NOT_S3_MESSAGE)
    return response


class _Body(io.BytesIO):
    """The content of a request. As a stream, it is sent in blocks, each of which has the whole timeout."""

    def __init__(self, data: bytes, cancelled: threading.Event) -> None:
        super().__init__(data)
        self.size_bytes = len(data)
        self.digest = md5(data, usedforsecurity=False).digest()
        self._cancelled = cancelled

    def parameters(self) -> dict[str, Any]:
        """Rewind the stream, and return the parameters that send it. Raises OSError after a cancellation."""
        if self._cancelled.is_set():
            raise OSError(errno.ECANCELED, "the upload was cancelled")
        self.seek(0)
        return {"Body": self, "ContentMD5": b64encode(self.digest).decode()}

    def read(self, size: int | None = -1) -> bytes:
        """Return the next block. After a cancellation, this breaks the request off."""
        if self._cancelled.is_set():
            raise OSError(errno.ECANCELED, "the upload was cancelled")
        return super().read(size)


class _Upload:
    """An object that is being written: one PUT if it is small, otherwise a multipart upload.

    Threads send the parts, so that the link is busy while the caller produces the next one. On a
    fast link, two parts are in transit, which hides the wait for each response. On a slow one, that
    wait is negligible, and a broken connection would cost both parts.
    """

    def __init__(self, path: str, tick: Callable[[], None], part_bytes: int) -> None:
        self._path = path
        self._tick = tick
        self._part_bytes = part_bytes
        self._buffer = io.BytesIO()
        self._upload_id = ""
        self._digests: list[bytes] = []  # of each part that was begun
        self._running: deque[Future[Any]] = deque()
        self._parts: list[dict[str, Any]] = []
        self._cancelled = threading.Event()
        self._is_fast = False

    def write(self, data: bytes) -> None:
        """Append ``data``. All parts but the last have the same size, as some services require."""
        rest = memoryview(data)
        while rest:
            if self._buffer.tell() == self._part_bytes:
                self._send_part()
            rest = rest[self._buffer.write(rest[: self._part_bytes - self._buffer.tell()]) :]

    def complete(self, *, is_revocable: bool) -> None:
        """Send the remaining data and make the object visible."""
        if not (self._upload_id or is_revocable):
            self._result(_in_thread(partial(_request, "put_object", self._path, self._take_body())))
            return
        self._send_part()
        self._finish_parts(0)
        self._result(_in_thread(self._join_parts))

    def abort(self) -> None:
        """Break off the running requests, and discard the parts that were sent."""
        self._cancelled.set()
        if self._upload_id:
            abort_upload(self._path, self._upload_id)

    def _take_body(self) -> _Body:
        data, self._buffer = self._buffer.getvalue(), io.BytesIO()
        return _Body(data, self._cancelled)

    def _send_part(self) -> None:
        self._upload_id = self._upload_id or start_upload(self._path)
        body = self._take_body()
        self._digests.append(body.digest)
        self._finish_parts(1 if self._is_fast else 0)
        self._running.append(_in_thread(partial(self._put_part, len(self._digests), body)))

    def _put_part(self, number: int, body: _Body) -> dict[str, Any]:
        began_s = time.monotonic()
        response = _request("upload_part", self._path, body, UploadId=self._upload_id, PartNumber=number)
        self._is_fast = time.monotonic() - began_s < _FAST_PART_S
        return {"PartNumber": number, "ETag": response["ETag"]}

    def _finish_parts(self, remaining: int) -> None:
        while len(self._running) > remaining:
            self._parts.append(self._result(self._running.popleft()))

    def _join_parts(self) -> None:
        parts = {"UploadId": self._upload_id, "MultipartUpload": {"Parts": self._parts}}
        try:
            _request("complete_multipart_upload", self._path, None, **parts)
        except FileNotFoundError:  # an earlier attempt may have succeeded, and lost its response
            etag = f"{md5(b''.join(self._digests), usedforsecurity=False).hexdigest()}-{len(self._digests)}"
            with suppress(FileNotFoundError):
                if _request("head_object", self._path).get("ETag", "").strip('"') == etag:
                    return
            raise

    def _result(self, request: Future[Any]) -> Any:
        while not wait([request], _TICK_INTERVAL_S).done:
            self._tick()
        return request.result()


def _in_thread(work: Callable[[], Any]) -> Future[Any]:
    return start_daemon_thread(work, "backup-upload")


class _Download:
    """A GET of an object, or of the bytes from ``start`` to ``end``, which continues where its connection broke."""

    def __init__(self, path: str, start: int = 0, end: int | None = None, etag: str = "") -> None:
        self._bucket, self._key = split_url(path)
        self._start, self._end, self._etag = start, end, etag
        self._data = io.BytesIO()

    def run(self) -> bytes:
        """Return the content. The limit of attempts applies only to those that receive nothing."""
        while True:
            received_bytes = self._data.tell()
            try:
                s3_client.call(self._bucket, self._receive)
            except TransientError:
                if not self._etag or self._data.tell() == received_bytes:
                    raise
            else:
                return self._data.getvalue()

    def _receive(self, client: Any) -> None:
        if not self._etag:  # nothing would show that the rest is of the same version
            self._data = io.BytesIO()
        position = self._start + self._data.tell()
        conditions = {"IfMatch": self._etag} if self._etag else {}
        if self._end is not None:
            if position == self._end:
                return
            conditions["Range"] = f"bytes={position}-{self._end - 1}"
        response = client.get_object(Bucket=self._bucket, Key=self._key, **conditions)
        s3_client.record_progress()
        with closing(response["Body"]) as body:
            if self._end is None and response.get("ETag") and response.get("ContentLength"):
                self._end, self._etag = response["ContentLength"], response["ETag"]
            while chunk := body.read(_READ_BYTES):
                self._data.write(chunk)
        if self._end is not None and (size_bytes := self._data.tell()) != self._end - self._start:
            raise OSError(errno.EIO, f"requested {self._end - self._start} bytes, but received {size_bytes}")


class _RangeReader(io.RawIOBase):
    """A seekable file that reads one version of an S3 object with range requests.

    The requested ranges grow while reads are sequential.
    """

    def __init__(self, path: str) -> None:
        head = _request("head_object", path)
        self._path = path
        self._size_bytes = int(head["ContentLength"])
        self._etag = head.get("ETag", "")
        self._position = 0
        self._window = b""
        self._window_start = 0

    def readable(self) -> bool:
        """Return True, because the object can be read."""
        return True

    def seekable(self) -> bool:
        """Return True, because any position can be read with a range request."""
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Set the read position and return it, without sending a request."""
        start = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size_bytes}[whence]
        self._position = max(0, start + offset)
        return self._position

    def readall(self) -> bytes:
        """Return the rest of the object. The inherited method would read 8 KiB at a time."""
        rest = bytearray(max(0, self._size_bytes - self._position))
        unfilled = memoryview(rest)
        while unfilled:
            unfilled = unfilled[self.readinto(unfilled) :]
        return bytes(rest)

    def readinto(self, buffer: Any) -> int:
        """Read bytes into ``buffer``, downloading them if necessary.

        Return their number, which is 0 at the end.
        """
        if self._position >= self._size_bytes:
            return 0
        if not 0 <= self._position - self._window_start < len(self._window):
            self._move_window(len(buffer))
        offset = self._position - self._window_start
        data = memoryview(self._window)[offset : offset + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _move_window(self, wanted_bytes: int) -> None:
        if self._position == self._window_start + len(self._window):
            wanted_bytes = max(wanted_bytes, len(self._window) * _RANGE_GROWTH)
        length = min(max(wanted_bytes, _FIRST_RANGE_BYTES), _MAX_RANGE_BYTES)
        # A ZIP file is read backwards from its end, so the last window starts early.
        start = max(0, min(self._position, self._size_bytes - _FIRST_RANGE_BYTES))
        end = min(start + length, self._size_bytes)
        self._window = b""  # free it before the next one arrives
        self._window, self._window_start = _Download(self._path, start, end, self._etag).run(), start
