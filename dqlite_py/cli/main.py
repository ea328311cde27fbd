"""The console script: dispatches to a subcommand, and turns errors into one line and an exit code.

Exit codes: 0 for success or a requested stop, 1 for a failure, 2 for wrong usage.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Sequence
from typing import Final

from dqlite_py.cli.startup import COMPLETION_ENV_VARIABLE, relaxed_gc
from dqlite_py.errors import CorruptFile, DqliteError, InvalidSetting, StartRefused
from dqlite_py.system.escaping import escape_controls

STDOUT = 1
OUTPUT_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EIO}
EXIT_FAILURE = 1
EXIT_USAGE = 2

# See decision 3 in docs/decisions: a member that only caught up may have forgotten a vote.
CORRUPTION_ADVICE: Final = (
    "if the other members have a quorum, run `dqlite-py member remove` for this member, move its "
    "data directory away, and join again with --server. Otherwise restore a backup; see "
    "docs/disaster-recovery.md"
)


def print_error(text: str, *, behind: str = "") -> None:
    """Print a one-line error message on standard error, unless standard error is closed.

    This function imports no module, because an upgrade may have replaced the package's files while
    the server was running.
    """
    if sys.stderr is not None:  # otherwise print would use standard output
        line = escape_controls(" ".join(text.split()))
        print(f"{behind}dqlite-py: {line}", file=sys.stderr, flush=True)


def parse_server_flags(words: Sequence[str]) -> dict[str, str] | None:
    """Return the parsed flags if ``words`` is a valid command line that starts a server.

    Return None for any other command line, which click must then handle. Not importing click saves
    a server 1.6 MB of memory and 5 % of its startup time.
    """
    if words[:1] != ["server"] or COMPLETION_ENV_VARIABLE in os.environ:
        return None
    from dqlite_py.cli.go_flags import WrongFlag, as_options, commands_flags, values

    try:
        return values(as_options(words[1:], commands_flags()))
    except WrongFlag:
        return None


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code; ``arguments`` default to the process's own."""
    # Otherwise grpcio logs failed connections itself, in addition to our error line.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        flags = parse_server_flags(sys.argv[1:] if arguments is None else list(arguments))
        if flags is None:
            from dqlite_py.cli.commands import run_command

            return run_command(arguments)
        with relaxed_gc():
            from dqlite_py.cli.process import run_server
        return run_server(**flags)
    except KeyboardInterrupt:
        print_error("interrupted", behind="\n")  # start a new line after the terminal's ^C
        return EXIT_FAILURE
    except InvalidSetting as error:
        print_error(f"--{error.setting}: {error.reason}")
        return EXIT_USAGE
    except StartRefused as error:
        print_error(f"refused: {error.reason}")
        return EXIT_FAILURE
    except CorruptFile as error:
        print_error(f"refused: {error.path}: {error.detail}; {CORRUPTION_ADVICE}")
        return EXIT_FAILURE
    except DqliteError as error:
        print_error(str(error))
        return EXIT_FAILURE
    except OSError as error:
        if error.errno not in {*OUTPUT_ERRNOS, errno.EPIPE}:
            raise
        # Python flushes standard output at exit, which would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), STDOUT)
        if error.errno in OUTPUT_ERRNOS:  # a closed pipe needs no message
            print_error(f"cannot write the output: {error.strerror}")
        return EXIT_FAILURE


if __name__ == "__main__":
    sys.exit(main())
