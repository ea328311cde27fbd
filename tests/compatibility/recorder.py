"""The process that runs inputs on one version, which is first on its module path.

It serves pickled requests, and stops its cluster at the end of its input.
"""

from __future__ import annotations

import logging
import pickle
import re
import sys
import tempfile
from contextlib import closing, contextmanager, redirect_stdout
from itertools import count
from pathlib import Path

import dqlite_py
from tests.client.programs.contents import contents
from tests.compatibility.sql_programs import record_adapter, record_interleaved
from tests.compatibility.transcripts import Observation
from tests.session.interleaving.interfaces import WORKER, Product, Worker


class Recorder:
    """Each public method runs one kind of input, and returns its transcript."""

    def __init__(self, product, shell):
        self._product, self._shell, self._numbers = product, shell, count()

    def interleaved(self, program):
        return record_interleaved(self._product, program)

    def adapter(self, program):
        with self._database() as database:
            return record_adapter(self._product, database, program)

    def script(self, script):
        with self._database() as database, closing(dqlite_py.connect(self._product.url(database))) as connection:
            connection.executescript(script.schema)
            arguments = ["sql", database, "--endpoints", self._product.endpoints[0], *script.arguments]
            code, output, errors = self._run(arguments, {**script.files, "stdin": script.stdin.encode()})
            if not script.column_facts:
                result = output, contents(connection)
                return [Observation("the script", code, result, errors, script.facts | {"exit code"})]
            columns = _columns(connection, script.column_facts)
            return [Observation("the import", code, (output, len(columns)), errors), *columns]

    def flags(self, flags_by_command):
        transcript = []
        for command, flags in flags_by_command.items():
            known = re.findall(r"--[\w-]+", self._run([*command.split(), "--help"], {"stdin": b""})[1])
            for flag in flags:
                error = 0 if flag in known else "not in the help"
                transcript.append(Observation(f"dqlite-py {command} {flag}", error, facts=frozenset({"independent"})))
        return transcript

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


def _columns(connection, column_facts):
    """Observe each imported column by itself, so that an exception for one cannot hide a break in another."""
    columns = connection.execute("SELECT cid, name, type FROM pragma_table_info('sheet')").fetchall()
    rows = connection.execute("SELECT * FROM sheet").fetchall() if columns else []
    facts = dict(enumerate(column_facts))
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
    with (
        redirect_stdout(sys.stderr),
        tempfile.TemporaryDirectory() as directory,
        closing(Worker(WORKER)) as shell,
        Product.started(Path(directory)) as product,
    ):
        recorder = Recorder(product, shell)
        while requests.peek(1):
            method, argument = pickle.load(requests)
            pickle.dump(getattr(recorder, method)(argument), responses)
            responses.flush()


if __name__ == "__main__":
    main(sys.argv[1])
