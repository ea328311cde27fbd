"""The server's log: one line an event, for people or (``--log-format=json``) for programs.

Whoever reads the lines is never waited for: a server must go on. A line is written at once where
that can not block, so that a process that is killed has lost none. Otherwise a thread writes what
waits, up to a limit; what was dropped is said once lines flow again.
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

from dqlite_py.config import ObservingConfig
from dqlite_py.errors import InvalidSetting
from dqlite_py.system.escaping import printable
from dqlite_py.system.log_fields import fields_of, quoted, with_fields

log = logging.getLogger(__name__)

STDOUT, STDERR = 1, 2


class LineFormatter(logging.Formatter):
    """``2026-01-02T03:04:05.678Z INFO message key=value``; never more than one line."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line; a traceback follows escaped as ``error=``."""
        parts = [_time_of(record), record.levelname, with_fields(record)]
        if record.exc_info:
            parts.append(f"error={quoted(self.formatException(record.exc_info))}")
        return printable(" ".join(parts), as_json=True)


class JsonFormatter(logging.Formatter):
    """One JSON object a line, with the keys and words of etcd's logger zap."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line; values that are not of JSON become text."""
        fields: dict[str, Any] = {
            "level": _ZAP_LEVELS.get(record.levelname, record.levelname.lower()),
            "ts": _time_of(record),
            "caller": f"{record.name}:{record.lineno}",
            "msg": record.getMessage(),
            **fields_of(record),
        }
        if record.exc_info:
            fields["stacktrace"] = self.formatException(record.exc_info)
        line = json.dumps(fields, default=str, separators=(",", ":"), ensure_ascii=False)
        return printable(line, as_json=True)


_ZAP_LEVELS = {"WARNING": "warn", "CRITICAL": "fatal"}


def _time_of(record: logging.LogRecord) -> str:
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{seconds}.{int(record.msecs):03d}Z"


def set_up_logging(observing: ObservingConfig) -> None:
    """Send the records that the settings ask for where they say.

    Files are appended to, and made if they are not there. Raises InvalidSetting if one can not be
    opened.
    """
    _open_standard_streams()
    handlers = [_handler(place) for place in observing.log_outputs]
    for handler in handlers:
        handler.setFormatter(JsonFormatter() if observing.log_format == "json" else LineFormatter())
    logging.basicConfig(level=observing.log_level.upper(), handlers=handlers, force=True)
    # asyncio's own debug lines are about the event loop, not about this server.
    logging.getLogger("asyncio").setLevel(max(logging.WARNING, logging.root.level))


def reopen_logs() -> None:
    """Open log files anew, so that whoever moved them away gets no more lines."""
    for handler in _line_handlers():
        try:
            handler.reopen()
        except OSError as error:
            log.error("a log file can not be opened anew", extra={"reason": str(error)})


def are_logs_read() -> bool:
    """Give readers a moment for what waits; return whether they have taken it."""
    handlers = _line_handlers()
    for handler in handlers:
        handler.flush()
    return not any(handler.is_behind for handler in handlers)


def _line_handlers() -> list[LineHandler]:
    return [one for one in logging.root.handlers if isinstance(one, LineHandler)]


def _open_standard_streams() -> None:
    """Let closed ones lead nowhere: else the next file opened, a database, would get the lines."""
    for stream in (0, STDOUT, STDERR):
        try:
            os.fstat(stream)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number


def _handler(place: str) -> logging.Handler:
    if place in {"default", "stderr"}:
        return LineHandler(STDERR)
    if place == "stdout":
        return LineHandler(STDOUT)
    try:
        return LineHandler(path=place)
    except OSError as error:
        raise InvalidSetting(setting="log-outputs", reason=f"{place}: {error.strerror}") from None


# --- writing lines --------------------------------------------------------------------------------
WAITING_MAX_BYTES = 1 << 20
LAST_WORDS_S = 2.0  # for who reads to take what waits when the process ends
NEW_FILE_MODE = 0o666  # less the umask, as Python's own open()


class LineHandler(logging.Handler):
    """Sends lines to a descriptor, or appends them to the file at ``path``.

    Neither an error of the descriptor nor a reader that stands still reaches who logs. Raises
    OSError if the file can not be opened.
    """

    def __init__(self, descriptor: int = -1, path: str = "") -> None:
        super().__init__()
        assert self.lock is not None, "logging gives every handler one"
        # logging holds the lock around ``emit``, and makes it anew in a process that was forked.
        self._changed = threading.Condition(self.lock)
        self._path = path
        self._descriptor = _appending(path) if path else descriptor
        self._look()
        self._waiting: deque[tuple[bytes, int]] = deque()  # and how many lines each stands for
        self._waiting_bytes = 0
        self._dropped = 0
        self._thread: threading.Thread | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record now or soon, or count it as dropped."""
        try:
            text = self.format(record)
        except Exception as error:  # a wrong call of the log; its words still tell something
            text = f"{record.levelname} {record.msg!r} {record.args!r}: {error!r}"
        self._make_good()
        if self._dropped or not self._take(text, 1):
            self._dropped += 1

    def flush(self) -> None:
        """Return when nothing waits, or after ``LAST_WORDS_S``."""
        with self._changed:
            self._changed.wait_for(lambda: not self.is_behind, LAST_WORDS_S)

    def reopen(self) -> None:
        """Open the file anew, in case it was moved away; raise OSError and go on with the old."""
        if self._path:
            with self._changed:
                opened = _appending(self._path)
                os.dup2(opened, self._descriptor, inheritable=False)
                os.close(opened)
                self._look()

    @property
    def is_behind(self) -> bool:
        """Tell whether lines wait for somebody to read them."""
        return self._thread is not None and self._thread.is_alive()

    # --- under the lock ---------------------------------------------------------------------
    def _look(self) -> None:
        self._is_file = stat.S_ISREG(os.fstat(self._descriptor).st_mode)
        # A terminal says that there is room for a line, and then has room for a part of it.
        self._is_terminal = os.isatty(self._descriptor)
        self._room = select.poll()
        self._room.register(self._descriptor, select.POLLOUT)

    def _make_good(self) -> None:
        """Say how many lines are missing here, if any are and somebody reads again."""
        if self._dropped and self._waiting_bytes <= WAITING_MAX_BYTES // 2:
            record = logging.makeLogRecord(
                {
                    "name": __name__,
                    "levelno": logging.WARNING,
                    "levelname": "WARNING",
                    "msg": "log lines were dropped: they could not be written",
                    "lines": self._dropped,
                }
            )
            if self._take(self.format(record), self._dropped):
                self._dropped = 0

    def _take(self, text: str, count: int) -> bool:
        """Write a line or let it wait; return False if neither can be."""
        line = text.encode("utf-8", "backslashreplace") + b"\n"
        if not self.is_behind and self._takes_at_once(line):
            return self._write(line)
        if self._waiting_bytes + len(line) > WAITING_MAX_BYTES:
            return False
        self._waiting.append((line, count))
        self._waiting_bytes += len(line)
        if not self.is_behind:
            # It may wait for a reader for ever, which must not keep the process alive.
            self._thread = threading.Thread(target=self._catch_up, name="log", daemon=True)
            self._thread.start()
        return True

    def _takes_at_once(self, line: bytes) -> bool:
        if self._is_file:
            return True
        if self._is_terminal or len(line) > select.PIPE_BUF:
            return False
        return bool(self._room.poll(0))  # also if nobody will ever read: then writing fails

    # --- without it -------------------------------------------------------------------------
    def _write(self, line: bytes) -> bool:
        try:
            while line:
                line = line[os.write(self._descriptor, line) :]
        except OSError:  # a closed pipe, a full disk: counted, and said when there is room
            return False
        return True

    def _catch_up(self) -> None:
        """(its own thread) Write what waits until nothing does."""
        while True:
            with self._changed:
                if not self._waiting:
                    self._make_good()
                if not self._waiting:
                    self._thread = None
                    self._changed.notify_all()
                    return
                line, count = self._waiting.popleft()
            is_written = self._write(line)
            with self._changed:
                self._waiting_bytes -= len(line)
                if not is_written:
                    self._dropped += count + sum(count for _, count in self._waiting)
                    self._waiting.clear()
                    self._waiting_bytes = 0
                    self._thread = None
                    self._changed.notify_all()
                    return


def _appending(path: str) -> int:
    """Return a descriptor of a file; a named pipe that nobody reads is refused, not waited for."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK
    descriptor = os.open(path, flags, NEW_FILE_MODE)
    os.set_blocking(descriptor, True)
    return descriptor
