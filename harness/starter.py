"""Starts servers under test by forking a process that has already imported the program.

Imports take four fifths of the CPU time of a start, and the tests start thousands of servers. A
forked server is an ordinary process: it parses its command line, handles signals and has an exit
code. It only skips the interpreter's startup, so tests that measure memory or startup, or patch the
program, do not use it. ``KIT_STARTS=forked`` enables forking, and is the tests' default.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO, Final, NoReturn

from harness import REPOSITORY

PROGRAM: Final = [sys.executable, "-m", "dqlite_py", "server"]
MAX_REQUEST_BYTES: Final = 1 << 20  # of a command line and an environment
OPEN_FILES: Final = 1024
HELD_DESCRIPTORS: Final[set[int]] = set()
"""Descriptors that stay open across tests: the fork server's, and one for each server."""
# A process with one of these variables needs a fresh interpreter.
FRESH_INTERPRETER_VARIABLES: Final = ("PYTHONPATH", "PYTHONHASHSEED", "COVERAGE", "LD_", "MALLOC")


class ForkedProcess:
    """A forked server, with the interface of ``subprocess.Popen``."""

    def __init__(self, args: Sequence[str], pid: int, exit_socket: socket.socket) -> None:
        self.args = args
        self.pid = pid
        self.returncode: int | None = None
        self._exit_socket = exit_socket  # receives the exit code
        HELD_DESCRIPTORS.add(exit_socket.fileno())
        self._polling = threading.Lock()  # a proxy polls from its own thread

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        # Otherwise another thread is waiting, so it still runs.
        if self._polling.acquire(blocking=False):
            try:
                self._receive_exit_code(0)
            finally:
                self._polling.release()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code; raise TimeoutExpired."""
        with self._polling:
            self._receive_exit_code(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(list(self.args), timeout or 0)
        return self.returncode

    def _receive_exit_code(self, timeout_s: float | None) -> None:
        if self.returncode is None and select.select([self._exit_socket], [], [], timeout_s)[0]:
            self.returncode = int(self._exit_socket.recv(16) or -signal.SIGKILL)
            HELD_DESCRIPTORS.discard(self._exit_socket.fileno())
            self._exit_socket.close()

    def send_signal(self, number: int) -> None:
        """Send a signal unless the process has exited."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The fork server: a process that has imported the program. It exits with its parent."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "harness.starter", str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                cwd=REPOSITORY,
            )
        HELD_DESCRIPTORS.add(self._socket.fileno())
        self._requesting = threading.Lock()  # otherwise two threads could receive each other's pids

    def start(self, command: Sequence[str], log: int, environment: Mapping[str, str]) -> ForkedProcess:
        """Start a server whose output goes to the file ``log``."""
        exit_socket, theirs = socket.socketpair()
        with theirs, self._requesting:
            request = json.dumps([command[len(PROGRAM) - 1 :], environment]).encode()
            socket.send_fds(self._socket, [request], [log, theirs.fileno()])
            return ForkedProcess(command, int(self._socket.recv(16)), exit_socket)

    def close(self) -> None:
        """Stop the fork server. Running servers continue."""
        HELD_DESCRIPTORS.discard(self._socket.fileno())
        self._socket.close()
        self._process.wait()


def start(
    command: Sequence[str], log: IO[bytes], variables: Mapping[str, str] | None = None, *, may_fork: bool = True
) -> subprocess.Popen[bytes] | ForkedProcess:
    """Start a process whose output goes to ``log``, by forking if possible.

    ``variables`` are added to its environment.
    """
    environment = {**os.environ, **(variables or {})}
    if may_fork and _can_fork(command, environment):
        return _starter().start(command, log.fileno(), environment)
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=REPOSITORY, env=environment)


FORK_SERVERS: Final[list[ForkServer]] = []  # one, once a test needs it


def _starter() -> ForkServer:
    if not FORK_SERVERS:
        FORK_SERVERS.append(ForkServer())
        atexit.register(FORK_SERVERS[0].close)
    return FORK_SERVERS[0]


def _can_fork(command: Sequence[str], environment: Mapping[str, str]) -> bool:
    if environment.get("KIT_STARTS") != "forked" or list(command[: len(PROGRAM)]) != PROGRAM:
        return False
    return not any(one.startswith(FRESH_INTERPRETER_VARIABLES) for one in environment)


def _serve(requests: socket.socket) -> None:
    """Fork a server for each request, and send each exit code to its requester."""
    running: dict[int, socket.socket] = {}  # the exit socket of each pid
    # A pidfd would be simpler, but some builds of Python lack it, such as conda-forge's.
    exits, wakeup = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    while True:
        if exits in select.select([requests, exits], [], [])[0]:
            os.read(exits, select.PIPE_BUF)
            _report_exits(running)
            continue
        request, files, _, _ = socket.recv_fds(requests, MAX_REQUEST_BYTES, 2)
        if not request:
            return
        log, exit_descriptor = files
        pid = os.fork()
        if not pid:
            for one in (requests, *running.values()):
                one.detach()
            _run_server(*json.loads(request), log)
        os.close(log)
        running[pid] = socket.socket(fileno=exit_descriptor)
        requests.send(str(pid).encode())


def _report_exits(running: dict[int, socket.socket]) -> None:
    for pid in list(running):
        exited, status = os.waitpid(pid, os.WNOHANG)
        if exited:
            with running.pop(pid) as exit_socket, suppress(OSError):  # its requester may be gone
                exit_socket.send(str(os.waitstatus_to_exitcode(status)).encode())


def _run_server(arguments: list[str], environment: dict[str, str], log: int) -> NoReturn:
    """Run the server with this command line in the forked child."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()  # the C library has kept the fork server's zone
    for old, new in ((os.open(os.devnull, os.O_RDONLY), 0), (log, 1), (log, 2)):
        os.dup2(old, new)
    os.closerange(3, OPEN_FILES)
    sys.exit(main(arguments))


if __name__ == "__main__":
    from dqlite_py.cli import server  # noqa: F401 - imported once for all servers
    from dqlite_py.cli.main import main

    with suppress(ImportError):
        import uvloop  # noqa: F401

    gc.freeze()
    _serve(socket.socket(fileno=int(sys.argv[1])))
