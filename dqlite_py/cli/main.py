"""The console script: dispatches to a subcommand, and turns errors into one line and an exit code.

Exit codes: 0 for success or a requested stop, 1 for a failure, 2 for wrong usage.
"""

from __future__ import annotations

import errno
import gc
import os
import sys
from collections.abc import Sequence

from dqlite_py.cli.startup import COMPLETION_ENV_VARIABLE, relaxed_gc, resume_gc
from dqlite_py.errors import DqliteError
from dqlite_py.lib.system.secret_arguments import hide_secrets_from_process_list

STDOUT = 1
OUTPUT_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EIO}


def parse_server_flags(words: Sequence[str]) -> dict[str, str] | None:
    """Return the parsed flags if ``words`` is a valid command line that starts a server.

    Return None for any other command line, which click must then handle. Not importing click saves
    a server 1.6 MB of memory and 5 % of its startup time.
    """
    if words[:1] != ["server"] or COMPLETION_ENV_VARIABLE in os.environ:
        return None
    from dqlite_py.lib.go_flags import WrongFlag, as_options, commands_flags, values

    try:
        return values(as_options(words[1:], commands_flags()))
    except WrongFlag:
        return None


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code; ``arguments`` default to the process's own."""
    hide_secrets_from_process_list()
    words = sys.argv[1:] if arguments is None else list(arguments)
    if words[:1] != ["run"]:  # its program would inherit the variable
        # Otherwise grpcio logs failed connections itself, in addition to our error line.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        flags = parse_server_flags(words)
        if flags is None:
            return _run_with_click(arguments)
        with relaxed_gc():
            from dqlite_py.cli.process import run_server
        return run_server(**flags)
    except (KeyboardInterrupt, DqliteError, OSError) as error:
        if isinstance(error, OSError) and error.filename is None and error.errno not in {*OUTPUT_ERRNOS, errno.EPIPE}:
            raise
        return _report(error)


def _run_with_click(arguments: Sequence[str] | None) -> int:
    if owns_process := arguments is None:
        gc.disable()
    from dqlite_py.cli.commands import run_command

    return run_command(arguments, resume_gc if owns_process else None)


def _report(error: KeyboardInterrupt | DqliteError | OSError) -> int:
    """Print the error that ends the program, and return the exit code."""
    # This module loads `logging`, which --help does not need. A server and the installer have already
    # imported it, so it is available even after an upgrade has replaced their files.
    from dqlite_py.server.failures import EXIT_FAILURE, print_error, report_failure

    if isinstance(error, DqliteError):
        return report_failure(error)
    if isinstance(error, KeyboardInterrupt):
        print_error("interrupted", prefix="\n")  # start a new line after the terminal's ^C
    elif error.filename is not None:  # a failed write to standard output has no file name
        print_error(f"cannot access {error.filename}: {error.strerror}")
    else:
        # Python flushes standard output at exit, which would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), STDOUT)
        if error.errno in OUTPUT_ERRNOS:  # a closed pipe needs no message
            print_error(f"cannot write the output: {error.strerror}")
    return EXIT_FAILURE


if __name__ == "__main__":
    sys.exit(main())
