"""Logging to a reader that is slow or gone, and to a full disk."""

from __future__ import annotations

import logging
import os
import pty
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from dqlite_py.server.logs import MAX_QUEUED_BYTES, LineFormatter, NonBlockingLogHandler
from harness.processes import eventually

LINE = "x" * 100


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        with suppress(OSError):
            os.close(end)


def logger(handler: NonBlockingLogHandler) -> logging.Logger:
    handler.setFormatter(LineFormatter())
    own = logging.Logger("test")
    own.addHandler(handler)
    return own


def read_all(descriptor: int, into: list[bytes]) -> threading.Thread:
    def read() -> None:
        while data := os.read(descriptor, 1 << 16):
            into.append(data)

    thread = threading.Thread(target=read)
    thread.start()
    return thread


def test_a_stalled_reader_blocks_nothing_and_gets_the_dropped_count(pipe) -> None:
    handler = NonBlockingLogHandler(pipe[1])
    log = logger(handler)
    count = 3 * MAX_QUEUED_BYTES // len(LINE)
    for number in range(count):
        log.info("%s %d", LINE, number)
    assert handler.has_backlog
    read: list[bytes] = []
    reading = read_all(pipe[0], read)
    eventually(lambda: not handler.has_backlog, "all is taken")
    log.info("last")
    eventually(lambda: not handler.has_backlog, "the last line is written")  # the pipe may still have been full
    os.close(pipe[1])
    reading.join()
    lines = b"".join(read).decode().splitlines()
    assert lines[-1].endswith("INFO last")
    (missing,) = (line for line in lines if "log lines were dropped" in line)
    assert lines[-2] == missing, "after what was kept"
    kept = [int(line.rpartition(" ")[2]) for line in lines[:-2]]
    assert kept == list(range(len(kept)))
    assert int(missing.rpartition("lines=")[2]) == count - len(kept)


def test_a_closed_pipe_raises_no_error_in_the_caller(pipe) -> None:
    log = logger(NonBlockingLogHandler(pipe[1]))
    os.close(pipe[0])
    for _ in range(3):
        log.info(LINE)


def test_a_line_longer_than_the_pipe_buffer_stays_in_order(pipe, monkeypatch) -> None:
    monkeypatch.setattr("dqlite_py.server.logs.FLUSH_TIMEOUT_S", 60)
    handler = NonBlockingLogHandler(pipe[1])
    log = logger(handler)
    read: list[bytes] = []
    reading = read_all(pipe[0], read)
    for number in range(50):
        log.info("%d %s", number, LINE * (number % 2) * 100)
    handler.flush()
    os.close(pipe[1])
    reading.join()
    numbers = [line.split()[2] for line in b"".join(read).decode().splitlines()]
    assert numbers == [str(number) for number in range(50)]


def test_a_full_disk_only_drops_lines() -> None:
    with open("/dev/full", "wb", buffering=0) as full:
        log = logger(NonBlockingLogHandler(full.fileno()))
        for _ in range(3):
            log.info(LINE)


def test_an_unread_terminal_blocks_nothing() -> None:
    ours, theirs = pty.openpty()
    handler = NonBlockingLogHandler(theirs)
    log = logger(handler)
    for _ in range(2000):
        log.info(LINE)
    assert handler.has_backlog
    os.close(ours)  # unblocks the writing thread
    eventually(lambda: not handler.has_backlog, "nothing waits for a terminal that is gone")
    os.close(theirs)


def test_a_faulty_log_call_still_gives_a_line(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with path.open("ab") as file:
        logger(NonBlockingLogHandler(file.fileno())).info("%d of %d", 1)
    assert "%d of %d" in path.read_text()


def test_a_named_pipe_without_a_reader_is_refused(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "log")
    with pytest.raises(OSError, match="No such device"):
        NonBlockingLogHandler(path=str(tmp_path / "log"))


def test_a_forked_process_logs_although_its_parent_had_a_backlog(pipe, tmp_path: Path) -> None:
    """Runs in a separate process, because forking pytest with its threads would warn."""
    code = """
import logging, os, sys
from dqlite_py.server.logs import NonBlockingLogHandler
reader, writer = os.pipe()
handler = NonBlockingLogHandler(writer)
log = logging.getLogger()
log.addHandler(handler)
for _ in range(2000):
    log.warning("x" * 100)
assert handler.has_backlog
child = os.fork()
if not child:
    log.warning("of the child")
    os._exit(0 if handler.has_backlog else 1)
_, status = os.waitpid(child, 0)
os._exit(status and 1)
"""
    assert subprocess.run([sys.executable, "-c", code], timeout=120, check=False).returncode == 0


def test_queued_lines_are_written_before_a_normal_exit() -> None:
    code = """
import logging
from dqlite_py.server import logs
logs.FLUSH_TIMEOUT_S = 60
log = logging.getLogger()
log.addHandler(logs.NonBlockingLogHandler(2))
for number in range(3000):
    log.warning("%d" + "x" * 100, number)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
    assert done.stderr.count(b"\n") == 3000
