"""The server's log output: one line per event, as text or (``--log-format=json``) as JSON.

A slow reader of the output never blocks the server. A line is written immediately if the write
cannot block, so that the line survives if the process is killed. Otherwise the line goes into a
bounded queue that a thread writes out. If the queue is full, lines are dropped, and their number is
logged once writing works again.
"""

from __future__ import annotations

import json
import logging
import os
import select
import stat
import threading
import time
from collections import deque
from typing import Any

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import ObservabilityConfig
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.log_fields import extra_fields, format_with_fields, quote_value

log = logging.getLogger(__name__)

STDOUT, STDERR = 1, 2


class LineFormatter(logging.Formatter):
    """Formats a record as one line: ``2026-01-02T03:04:05.678Z INFO message key=value``."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line. A traceback is escaped and appended as ``error=``."""
        parts = [_time_of(record), record.levelname, format_with_fields(record)]
        if record.exc_info:
            parts.append(f"error={quote_value(self.formatException(record.exc_info))}")
        return printable(" ".join(parts), as_json=True)


class JsonFormatter(logging.Formatter):
    """Formats a record as a JSON object with the keys and level names of etcd's logger, zap."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line. Values without a JSON type are converted to strings."""
        fields: dict[str, Any] = {
            "level": _ZAP_LEVELS.get(record.levelname, record.levelname.lower()),
            "ts": _time_of(record),
            "caller": f"{record.name}:{record.lineno}",
            "msg": record.getMessage(),
            **extra_fields(record),
        }
        if record.exc_info:
            fields["stacktrace"] = self.formatException(record.exc_info)
        line = json.dumps(fields, default=str, separators=(",", ":"), ensure_ascii=False)
        return printable(line, as_json=True)


_ZAP_LEVELS = {"WARNING": "warn", "CRITICAL": "fatal"}


def _time_of(record: logging.LogRecord) -> str:
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{seconds}.{int(record.msecs):03d}Z"


def set_up_logging(observing: ObservabilityConfig) -> None:
    """Configure the log level, format and outputs from the settings.

    Log files are created if needed and appended to. Raises InvalidSetting if one cannot be opened.
    """
    _open_standard_streams()
    handlers = [_handler(place) for place in observing.log_outputs]
    for handler in handlers:
        handler.setFormatter(JsonFormatter() if observing.log_format == "json" else LineFormatter())
    logging.basicConfig(level=observing.log_level.upper(), handlers=handlers, force=True)
    if logging.root.level > logging.DEBUG:  # botocore reports where it has found credentials
        logging.getLogger("botocore").setLevel(max(logging.WARNING, logging.root.level))
    # asyncio's own debug lines are about the event loop, not about this server.
    logging.getLogger("asyncio").setLevel(max(logging.WARNING, logging.root.level))


def reopen_logs() -> None:
    """Reopen the log files, so that a file that was rotated away gets no more lines."""
    for handler in _line_handlers():
        try:
            handler.reopen()
        except OSError as error:
            log.error("cannot reopen a log file; still writing to the old one", extra={"reason": str(error)})


def flush_logs() -> bool:
    """Wait briefly for queued log lines to be written, and return whether all were."""
    handlers = _line_handlers()
    for handler in handlers:
        handler.flush()
    return not any(handler.has_backlog for handler in handlers)


def _line_handlers() -> list[NonBlockingLogHandler]:
    return [one for one in logging.root.handlers if isinstance(one, NonBlockingLogHandler)]


def _open_standard_streams() -> None:
    """Open /dev/null in place of standard input, output or error if any of them is closed.

    Otherwise a database file could later get that descriptor number, and log lines would overwrite
    its data.
    """
    for stream in (0, STDOUT, STDERR):
        try:
            os.fstat(stream)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number


def _handler(place: str) -> logging.Handler:
    if place in {"default", "stderr"}:
        return NonBlockingLogHandler(STDERR)
    if place == "stdout":
        return NonBlockingLogHandler(STDOUT)
    try:
        return NonBlockingLogHandler(path=place)
    except OSError as error:
        raise InvalidSetting(setting="log-outputs", reason=f"cannot open {place}: {error.strerror}") from None


# --- writing lines --------------------------------------------------------------------------------
MAX_QUEUED_BYTES = 1 << 20
FLUSH_TIMEOUT_S = 2.0  # for queued lines when the process ends
NEW_FILE_MODE = 0o666  # minus the umask, as with open()


class NonBlockingLogHandler(logging.Handler):
    """Writes log lines to a descriptor, or appends them to the file at ``path``.

    Neither a write error nor a stalled reader affects the code that logs. Raises OSError if the
    file cannot be opened.
    """

    def __init__(self, descriptor: int = -1, path: str = "") -> None:
        super().__init__()
        assert self.lock is not None, "logging.Handler creates a lock"
        # logging holds this lock around ``emit``, and reinitializes it after a fork.
        self._changed = threading.Condition(self.lock)
        self._path = path
        self._descriptor = _open_for_append(path) if path else descriptor
        self._inspect_descriptor()
        # Each with the number of lines it represents.
        self._queue: deque[tuple[bytes, int]] = deque()
        self._queued_bytes = 0
        self._dropped = 0
        self._thread: threading.Thread | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Write a log record immediately if that cannot block, and otherwise queue it.

        If the queue is full or the write fails, count the record as dropped.
        """
        try:
            text = self.format(record)
        except Exception as error:  # a faulty log call; its raw arguments are still useful
            text = f"{record.levelname} {record.msg!r} {record.args!r}: {error!r}"
        self._report_dropped()
        if self._dropped or not self._write_or_queue(text, 1):
            self._dropped += 1

    def flush(self) -> None:
        """Wait until the queue is empty, for at most ``FLUSH_TIMEOUT_S``."""
        with self._changed:
            self._changed.wait_for(lambda: not self.has_backlog, FLUSH_TIMEOUT_S)

    def reopen(self) -> None:
        """Reopen the file after a rotation. On OSError, the old file stays in use."""
        if self._path:
            with self._changed:
                opened = _open_for_append(self._path)
                os.dup2(opened, self._descriptor, inheritable=False)
                os.close(opened)
                self._inspect_descriptor()

    @property
    def has_backlog(self) -> bool:
        """Whether lines are queued because the reader is slow."""
        return self._thread is not None and self._thread.is_alive()

    # --- under the lock ---------------------------------------------------------------------
    def _inspect_descriptor(self) -> None:
        self._is_file = stat.S_ISREG(os.fstat(self._descriptor).st_mode)
        # A terminal can poll as writable and then accept only part of a line.
        self._is_terminal = os.isatty(self._descriptor)
        self._writable_poll = select.poll()
        self._writable_poll.register(self._descriptor, select.POLLOUT)

    def _report_dropped(self) -> None:
        """Log the number of dropped lines, once the queue has capacity again."""
        if self._dropped and self._queued_bytes <= MAX_QUEUED_BYTES // 2:
            message = "log lines were dropped: they could not be written"
            record = logging.LogRecord(__name__, logging.WARNING, "", 0, message, (), None)
            record.lines = self._dropped
            if self._write_or_queue(self.format(record), self._dropped):
                self._dropped = 0

    def _write_or_queue(self, text: str, count: int) -> bool:
        """Write a line or queue it. Return False if it was dropped."""
        line = text.encode("utf-8", "backslashreplace") + b"\n"
        if not self.has_backlog and self._can_write_now(line):
            return self._write(line)
        if self._queued_bytes + len(line) > MAX_QUEUED_BYTES:
            return False
        self._queue.append((line, count))
        self._queued_bytes += len(line)
        if not self.has_backlog:
            # A daemon, because it may block on a reader forever and must not prevent the exit.
            self._thread = threading.Thread(target=self._drain_queue, name="log", daemon=True)
            self._thread.start()
        return True

    def _can_write_now(self, line: bytes) -> bool:
        if self._is_file:
            return True
        if self._is_terminal or len(line) > select.PIPE_BUF:
            return False
        # Also true if the reader is gone; the write then fails.
        return bool(self._writable_poll.poll(0))

    # --- without the lock -------------------------------------------------------------------------
    def _write(self, line: bytes) -> bool:
        try:
            while line:
                line = line[os.write(self._descriptor, line) :]
        except OSError:  # a closed pipe or a full disk; the line is counted as dropped
            return False
        return True

    def _drain_queue(self) -> None:
        """Write queued lines until the queue is empty. Runs on the handler's background thread."""
        while True:
            with self._changed:
                if not self._queue:
                    self._report_dropped()
                if not self._queue:
                    self._thread = None
                    self._changed.notify_all()
                    return
                line, count = self._queue.popleft()
            is_written = self._write(line)
            with self._changed:
                self._queued_bytes -= len(line)
                if not is_written:
                    self._dropped += count + sum(count for _, count in self._queue)
                    self._queue.clear()
                    self._queued_bytes = 0
                    self._thread = None
                    self._changed.notify_all()
                    return


def _open_for_append(path: str) -> int:
    """Open a file for appending. A named pipe without a reader fails instead of blocking."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK
    descriptor = os.open(path, flags, NEW_FILE_MODE)
    os.set_blocking(descriptor, True)
    return descriptor
