"""The console script: finds the subcommand and turns errors into one line and an exit code.

Exit codes: 0 done or asked to stop, 1 refused or failed, 2 wrong usage.
"""

from __future__ import annotations

import errno
import gc
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from dqlite_py.errors import CorruptFile, DqliteError, InvalidSetting, StartRefused
from dqlite_py.system.escaping import escape_controls

STDOUT = 1
NO_ROOM = {errno.ENOSPC, errno.EDQUOT, errno.EIO}
COMPLETING = "_DQLITE_PY_COMPLETE"  # a shell asks with it how a command may go on
NEW_OBJECTS, SELDOM = 2_500, 1_000
EXIT_REFUSED = 1
EXIT_USAGE = 2

# Subcommands are imported when they are used: a server must not carry tables and progress bars.
COMMANDS = {
    "certificate": ("dqlite_py.cli.certificate", "Issue certificates for users; replace the CA."),
    "completion": ("dqlite_py.cli.manual:completion", "Print what completes commands in a shell."),
    "demo": ("dqlite_py.cli.demo", "Start three servers here and show what they do."),
    "export": ("dqlite_py.cli.transfer:export_command", "Write a snapshot for k3s or etcd."),
    "import": ("dqlite_py.cli.transfer:import_command", "Import from k3s, etcd or MicroK8s."),
    "leader": ("dqlite_py.cli.members:leader", "Move leadership."),
    "manual": ("dqlite_py.cli.manual:manual", "Write the manual pages of all commands."),
    "member": ("dqlite_py.cli.members", "List, add, update, remove and promote members."),
    "server": ("dqlite_py.cli.server", "Run a server."),
    "service": ("dqlite_py.cli.service", "Have systemd keep a server running here."),
    "snapshot": ("dqlite_py.cli.snapshot", "Save a whole cluster to a file, and have it back."),
    "sql": ("dqlite_py.cli.sql", "Run SQL on a database of a cluster."),
    "status": ("dqlite_py.cli.status", "Show the state of servers."),
    "token": ("dqlite_py.cli.token", "Show or make the secret that new servers join with."),
    "top": ("dqlite_py.cli.top", "Show a cluster and its last hour, live."),
}


@contextmanager
def collector_spared() -> Iterator[None]:
    """Import with one look at each new object for garbage: nearly all stay. A tenth of a start."""
    usual = gc.get_threshold()
    gc.set_threshold(NEW_OBJECTS, SELDOM, SELDOM)
    try:
        yield
    finally:
        gc.set_threshold(*usual)


# Docs: decision 3. A member that catches up instead may have forgotten a vote.
AFTER_DAMAGE: Final = (
    "if other members have the data, remove this one ('member remove'), empty the data directory "
    "and join again with --server; otherwise put back a copy of the whole directory"
)


def complain(text: str, *, behind: str = "") -> None:
    """Print one line on standard error, if there is one.

    It imports nothing: a server may end long after its program's files were replaced.
    """
    if sys.stderr is not None:  # else print would take standard output
        line = escape_controls(" ".join(text.split()))
        print(f"{behind}dqlite-py: {line}", file=sys.stderr, flush=True)


def flags_of_server(words: Sequence[str]) -> dict[str, str] | None:
    """Return the flags of a command line that starts a server; None if click is to answer it.

    click would stay in the server's memory: 1.6 MB, and a twentieth of its start.
    """
    if words[:1] != ["server"] or COMPLETING in os.environ:
        return None
    from dqlite_py.cli.go_flags import WrongFlag, as_options, commands_flags, values

    try:
        return values(as_options(words[1:], commands_flags()))
    except WrongFlag:
        return None


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code; ``arguments`` default to the process's own."""
    # gRPC's library writes lines of its own about failed connections, beside the one of ours.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        flags = flags_of_server(sys.argv[1:] if arguments is None else list(arguments))
        if flags is None:
            from dqlite_py.cli.commands import run

            return run(arguments)
        with collector_spared():
            from dqlite_py.cli.process import run_server
        return run_server(**flags)
    except KeyboardInterrupt:
        complain("interrupted", behind="\n")  # of the terminal's ^C, as click does
        return EXIT_REFUSED
    except InvalidSetting as error:
        complain(f"--{error.setting}: {error.reason}")
        return EXIT_USAGE
    except StartRefused as error:
        complain(f"refused: {error.reason}")
        return EXIT_REFUSED
    except CorruptFile as error:
        complain(f"refused: {error.path}: {error.detail}; {AFTER_DAMAGE}")
        return EXIT_REFUSED
    except DqliteError as error:
        complain(str(error))
        return EXIT_REFUSED
    except OSError as error:
        if error.errno not in {*NO_ROOM, errno.EPIPE}:
            raise
        # Python writes what is left when it exits, and would complain again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), STDOUT)
        if error.errno in NO_ROOM:  # who closed a pipe wants no more lines
            complain(f"the output can not be written: {error.strerror}")
        return EXIT_REFUSED


if __name__ == "__main__":
    sys.exit(main())
