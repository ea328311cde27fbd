"""Keeps a recovery running when its terminal or SSH session ends."""

from __future__ import annotations

import io
import signal
import sys
import syslog
from typing import TYPE_CHECKING, Final, TextIO

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

JOURNAL_TAG: Final = "dqlite-py-recovery"


class _Output(io.FileIO):
    """A standard stream that sends to the journal whatever it cannot write."""

    def write(self, data: ReadableBuffer, /) -> int:
        try:
            return super().write(data)
        except OSError:
            for line in bytes(data).decode(errors="replace").splitlines():
                syslog.syslog(line)
            return len(bytes(data))


def outlive_terminal() -> None:
    """Ignore SIGHUP, also in child processes, and survive failed output. Both last until the process exits."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    syslog.openlog(JOURNAL_TAG)
    sys.stdout, sys.stderr = sys.stdout and _lasting(sys.stdout), sys.stderr and _lasting(sys.stderr)


def _lasting(stream: TextIO) -> TextIO:
    stream.flush()
    output = io.BufferedWriter(_Output(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(output, stream.encoding, stream.errors, line_buffering=True)
