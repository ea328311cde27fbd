"""Helpers shared by the transfer tests: opening a snapshot's keyspace, and capturing errors."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import apsw

from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader
from dqlite_py.cli.main import main


def keyspace(snapshot: Path, folder: Path) -> apsw.Connection:
    """Extract the keyspace of a snapshot into a directory, and open it."""
    with SnapshotFileReader(str(snapshot)) as archive:
        archive.extract(archive.manifest.databases[0], str(folder / "etcd.sqlite"))
    return apsw.Connection(str(folder / "etcd.sqlite"))


def refusal(arguments: list[str], capsys: Any) -> str:
    """Run a command that must fail, and return its one-line error."""
    capsys.readouterr()
    assert main(arguments) == 1
    (line,) = capsys.readouterr().err.splitlines()
    return str(line)
