"""Reporting of failures: one line on standard error for a fatal error, and a log line for a failed task.

The server and the witness share this module, so it imports neither click nor the server.
"""

from __future__ import annotations

import logging
import re
import sys
import traceback
from typing import TYPE_CHECKING, Final

from dqlite_py.errors import CorruptFile, DiskFailed, DiskFull, DqliteError, InvalidSetting, InvariantBroken
from dqlite_py.lib.system.escaping import escape_controls
from dqlite_py.lib.system.secret_arguments import mask_passwords

if TYPE_CHECKING:
    import asyncio

log = logging.getLogger(__name__)

EXIT_FAILURE: Final = 1
EXIT_USAGE: Final = 2
OS_ERROR_TEXT: Final = re.compile(r"\[Errno \d+\] (?P<reason>[^:]+)(?:: '(?P<path>[^']+)')?")  # str(OSError)

# See decision 3 in docs/decisions: a member that only caught up may have forgotten a vote.
CORRUPTION_ADVICE: Final = (
    "If the other members have a quorum, run `dqlite-py member remove` for this member, move its "
    "data directory away, and join again with --server. Otherwise restore a backup; see "
    "docs/disaster-recovery.md"
)


def print_error(text: str, *, prefix: str = "") -> None:
    """Print a one-line error message on standard error, unless standard error is closed.

    This function imports no module, because an upgrade may have replaced the package's files while
    the server was running.
    """
    if sys.stderr is not None:  # otherwise print would use standard output
        line = escape_controls(mask_passwords(" ".join(text.split())))
        print(f"{prefix}dqlite-py: {line}", file=sys.stderr, flush=True)


def report_failure(error: DqliteError) -> int:
    """Print the error that ends the program as one line, and return the exit code.

    For a bug, the traceback precedes that line.
    """
    if isinstance(error, InvariantBroken):
        traceback.print_exception(error)
    print_error(describe_failure(error))
    return EXIT_USAGE if isinstance(error, InvalidSetting) else EXIT_FAILURE


def describe_failure(error: DqliteError) -> str:
    """Return the message for an error that ends the program."""
    if isinstance(error, InvalidSetting):
        is_variable = "_" in error.setting  # no flag has an underscore
        return f"{'' if is_variable else '--'}{error.setting}: {mask_passwords(error.reason)}"
    if isinstance(error, CorruptFile):
        return f"{error}. {CORRUPTION_ADVICE}"
    return _describe_disk_failure(error) if isinstance(error, DiskFailed) else str(error)


def _describe_disk_failure(error: DiskFailed) -> str:
    """Describe a disk error without Python's notation, and name the file that the OS reported."""
    path, detail = error.path, error.detail
    if os_error := OS_ERROR_TEXT.fullmatch(detail):
        path, detail = os_error["path"] or path, os_error["reason"]
    text = str(type(error)(path=path, detail=detail))
    return text if isinstance(error, DiskFull) else f"{text}. Check the permissions and the health of the disk"


def log_task_failure(task: asyncio.Future[None]) -> None:
    """Log the error of a finished background task, if any. The process keeps running without the task."""
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("background task failed", exc_info=error)
