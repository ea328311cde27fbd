"""The child processes of the comparison, which serve pickled requests on standard input.

``connect``, ``run`` and ``close`` form an unmodified ``sqlite3`` program for ``dqlite-py run``. ``shell``
forks for each run of the command line, so that the program is imported only once.
"""

from __future__ import annotations

import os
import pickle
import runpy
import sqlite3
import sys
import traceback
from contextlib import redirect_stdout, suppress

from tests.sql.session.interleaving.steps import Client

CLIENTS = {}


def connect(number, path, settings):
    arguments = {"autocommit": False} if settings.level == "ALWAYS" else {"isolation_level": settings.level}
    CLIENTS[number] = Client(sqlite3.connect(path, timeout=0, **arguments), settings.functions)


def run(number, step):
    return CLIENTS[number].run(step)


def close(number):
    CLIENTS.pop(number).close()


def _run_program(arguments):
    sys.argv = ["dqlite-py", *arguments]
    try:
        runpy.run_module("dqlite_py", run_name="__main__")
    except SystemExit as exit_request:
        return exit_request.code or 0
    return 0


def shell(arguments, directory):
    """Run the program on the files stdin, stdout and stderr of a directory, and return its exit code."""
    if "dqlite_py.cli" not in sys.modules:
        with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
            _run_program(["sql", "--help"])
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    code = 70
    try:
        os.chdir(directory)
        with open("stdin") as sys.stdin, open("stdout", "w") as sys.stdout, open("stderr", "w") as sys.stderr:
            try:
                code = _run_program(arguments)
            except Exception:
                traceback.print_exc()
    finally:
        os._exit(code)


def main():
    functions = {one.__name__: one for one in (connect, run, close, shell)}
    with suppress(EOFError):
        while True:
            name, arguments = pickle.load(sys.stdin.buffer)
            try:
                response = functions[name](*arguments), ""
            except Exception:
                response = None, traceback.format_exc()
            pickle.dump(response, sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
