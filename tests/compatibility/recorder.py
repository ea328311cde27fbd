"""The process that runs inputs on one version, which is first on its module path.

It serves pickled requests, and stops its cluster at the end of its input.
"""

from __future__ import annotations

import logging
import os
import pickle
import re
import sys
import tempfile
from contextlib import ExitStack, closing, contextmanager, redirect_stdout
from functools import cached_property
from itertools import count
from pathlib import Path

import dqlite_py
from harness.products import Dqlite
from tests.client.programs.contents import contents
from tests.compatibility.costs import COUNTING_PYTHON, DIRECTORY_VARIABLE, install_counters, measuring
from tests.compatibility.logins import record_transaction, server_with_signed_tokens
from tests.compatibility.shell_inputs import names_altered_cell
from tests.compatibility.sql_programs import record_adapter, record_interleaved
from tests.compatibility.transcripts import Observation
from tests.session.interleaving.interfaces import WORKER, Product, Worker

COUNTING_WORKER = (*COUNTING_PYTHON, WORKER[-1])


class CountingDqlite(Dqlite):
    program = (*COUNTING_PYTHON, "dqlite_py")


class Recorder:
    """Each public method runs one kind of input, and returns its transcript."""

    def __init__(self, product, shell, stack):
        self._product, self._shell, self._stack, self._numbers = product, shell, stack, count()

    def interleaved(self, program):
        return record_interleaved(self._product, program)

    def adapter(self, program):
        with self._database() as database:
            return record_adapter(self._product, database, program)

    def transaction(self, transaction):
        return record_transaction(self._endpoint_with_logins, f"input{next(self._numbers)}", transaction)

    def script(self, script):
        with self._database() as database, closing(dqlite_py.connect(self._product.url(database))) as connection:
            connection.executescript(script.schema)
            arguments = ["sql", database, "--endpoints", self._product.endpoints[0], *script.arguments]
            with measuring() as cost:
                code, output, errors = self._run(arguments, {**script.files, "stdin": script.stdin.encode()})
            if not script.column_facts:
                result = output, contents(connection)
                return [Observation("the script", code, result, errors, script.facts | {"exit code"}, cost)]
            columns = _columns(connection, script, errors)
            return [Observation("the import", code, (output, len(columns)), errors, cost=cost), *columns]

    def flags(self, flags_by_command):
        transcript = []
        for command, flags in flags_by_command.items():
            known = re.findall(r"--[\w-]+", self._run([*command.split(), "--help"], {"stdin": b""})[1])
            for flag in flags:
                error = 0 if flag in known else "not in the help"
                transcript.append(Observation(f"dqlite-py {command} {flag}", error, facts=frozenset({"independent"})))
        return transcript

    @cached_property
    def _endpoint_with_logins(self):
        server = server_with_signed_tokens(CountingDqlite(), self._product.directory / "logins")
        return self._stack.enter_context(server)

    @contextmanager
    def _database(self):
        name = f"input{next(self._numbers)}"
        yield name
        self._product.drop(name)

    def _run(self, arguments, files):
        with tempfile.TemporaryDirectory(dir=self._product.directory) as directory:
            for name, content in files.items():
                Path(directory, name).write_bytes(content)
            code = self._shell.call("shell", arguments, directory)
            return code, *(Path(directory, name).read_bytes().decode() for name in ("stdout", "stderr"))


def _columns(connection, script, notices):
    """Observe each imported column by itself, so that an exception for one cannot hide a break in another."""
    columns = connection.execute("SELECT cid, name, type FROM pragma_table_info('sheet')").fetchall()
    rows = connection.execute("SELECT * FROM sheet").fetchall() if columns else []
    facts = dict(enumerate(script.column_facts))
    for at, (name, cells) in enumerate(script.cells_by_column.items()):
        if at < len(columns) and names_altered_cell(notices, name, cells, [row[at] for row in rows]):
            facts[at] |= {"notice"}
    return [
        Observation(
            f"the column {name}",
            result=(kind, [repr(row[at]) for row in rows]),
            facts=frozenset({"independent", kind, *facts.get(at, ())}),
        )
        for at, name, kind in columns
    ]


def main(source):
    assert Path(dqlite_py.__file__).parent.parent.samefile(source), dqlite_py.__file__
    logging.disable(logging.WARNING)  # on a busy machine, the embedded member would flood the report
    requests, responses = sys.stdin.buffer, sys.stdout.buffer
    with redirect_stdout(sys.stderr), tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        os.environ[DIRECTORY_VARIABLE] = directory
        install_counters()
        shell = stack.enter_context(closing(Worker(COUNTING_WORKER)))
        recorder = Recorder(Product(stack, Path(directory), CountingDqlite(), COUNTING_WORKER), shell, stack)
        while requests.peek(1):
            method, argument = pickle.load(requests)
            pickle.dump(getattr(recorder, method)(argument), responses)
            responses.flush()


if __name__ == "__main__":
    main(sys.argv[1])
