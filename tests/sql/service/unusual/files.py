"""Backups and restores, and the content of the files as SQLite alone reads it."""

from __future__ import annotations

import hashlib
import json
import re
from contextlib import closing, contextmanager
from itertools import count

import apsw

import dqlite_py
from harness.processes import eventually
from tests.sql.service.unusual.grammar import identifier
from tests.sql.service.unusual.programs import Fault
from tests.sql.service.unusual.routes import OWN_RESULT, error_of, http
from tests.sql.service.unusual.servers import TIMEOUT_S

SERVER_OBJECT = re.compile(r"_dqlite_(requests(_by_entry|_guard)?|changes(_kept_\d+)?|sqlite_\d+)")
SEQUENCE_TABLE = ("table", "sqlite_sequence")
VACUUM_REMAINDER = 2  # a seed with this remainder modulo 7 selects a backup with the option vacuum
MAX_CHILDREN = 200
MAX_FILE_INSTRUCTIONS = 3_000_000


def _connect(servers, database):
    return closing(dqlite_py.connect(servers.url(database), autocommit=True, timeout_s=TIMEOUT_S))


@contextmanager
def _opened(path):
    with closing(apsw.Connection(str(path))) as file:
        file.create_collation("own", lambda one, two: (one > two) - (one < two))
        file.create_scalar_function("own", lambda *_: OWN_RESULT, deterministic=True)
        yield file


def _retried(servers, member, path, body=None):
    """Return the status and the body of the first response that does not ask for a retry."""

    def attempt():
        status, content = http(servers, member, path, body)
        return status not in (429, 503) and (status, content)

    return eventually(attempt, f"a response to {path}", TIMEOUT_S)


def back_up(servers, database, member, options=""):
    """Download a database, and return the path of the file."""
    status, content = _retried(servers, member, f"/db/backup?database={database}{options}")
    if status != 200:
        raise Fault("backup", json.loads(content)["error"])
    path = servers.directory / "backup.db"
    path.write_bytes(content)
    return path


def restore(servers, database, path, member):
    """Restore a file through the driver or, for an odd member, through /db/load. Return the error or ""."""
    if member % 2:
        status, content = _retried(servers, member, f"/db/load?database={database}", path.read_bytes())
        return "" if status == 200 else json.loads(content)["error"]
    with _connect(servers, database) as connection:
        return error_of(connection.restore, path)


def _schema(file):
    rows = file.execute("SELECT type, name, tbl_name, sql, rootpage > 0 FROM sqlite_schema")
    return [row for row in rows if not SERVER_OBJECT.fullmatch(row[1])]


def _rows_digest(file, table):
    """Return the number and a digest of a table's stored rows, without the statistics of the server's tables."""
    columns = [identifier(row[1]) for row in file.execute(f"PRAGMA table_xinfo({identifier(table)})") if row[6] != 2]
    values = ", ".join(f"iif(typeof({name}) = 'text', hex({name}), {name})" for name in columns)
    where = r"WHERE tbl NOT LIKE '\_dqlite\_%' ESCAPE '\'" if table.startswith("sqlite_stat") else ""
    rows = file.execute(f"SELECT {values} FROM {identifier(table)} NOT INDEXED {where}")
    digests = sorted(hashlib.sha256(repr(row).encode()).digest() for row in rows)
    return len(digests), hashlib.sha256(b"".join(digests)).hexdigest()[:16]


def contents(path):
    """Return the users' objects in a file, each with its definition and its rows."""
    try:
        with _opened(path) as file:
            return {
                (kind, name): (table, sql, _rows_digest(file, name) if kind == "table" and is_stored else None)
                for kind, name, table, sql, is_stored in _schema(file)
            }
    except apsw.Error as error:
        raise Fault("backup", f"SQLite cannot read it: {error}") from error


def _copy(servers, database, target, seed):
    """Back up a database, and restore it into ``target``, in the way that the seed selects. Return the error or ""."""
    if seed % 7 == 0:
        (servers.directory / "snapshot.zip").unlink(missing_ok=True)
        restoring = ["restore", "snapshot.zip", "--database", database, *(["--as", target] * (target != database))]
        error = servers.run_command(seed, "snapshot", "save", "snapshot.zip")
        return error or servers.run_command(seed, "snapshot", *restoring)
    if seed % 7 == 1:
        (servers.directory / "shell.db").unlink(missing_ok=True)
        return servers.run_command(seed, "sql", database, text=f".backup shell.db\n.open {target}\n.restore shell.db\n")
    if seed % 7 == VACUUM_REMAINDER:
        try:
            back_up(servers, database, seed, "&vacuum")
        except Fault as fault:  # only the plain backup keeps a schema with Python functions (sql-reference.md)
            if not re.search("no such (function|collation)|unknown function", str(fault)):
                raise
    return restore(servers, target, servers.directory / "backup.db", seed)


def check_backup_and_restore(servers, database, target, seed):
    """Require that a database's backup can be restored into ``target``, and that nothing changes on the way."""
    before = contents(back_up(servers, database, seed))
    if ("table", "bystander") not in before:
        raise Fault("backup", "the bystander's table is missing")
    if error := _copy(servers, database, target, seed):
        raise Fault("restore", error)
    after = contents(back_up(servers, target, seed + 1))
    uses_sequence = any("AUTOINCREMENT" in (sql or "") for _, sql, _ in before.values())
    if seed % 7 == VACUUM_REMAINDER and not uses_sequence and SEQUENCE_TABLE not in after:
        before.pop(SEQUENCE_TABLE, None)  # SQLite's own VACUUM drops the table once no other table needs it
    if changed := sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key)):
        details = "\n".join(f"{key}: {before.get(key)} became {after.get(key)}" for key in changed)
        raise Fault("restore", f"it changed the {changed[0][0]} {changed[0][1]!r}", details)
    with _connect(servers, target) as connection:
        if error := error_of(connection.execute, "INSERT INTO bystander DEFAULT VALUES"):
            raise Fault("restore", f"a write fails afterwards: {error}")


def _local_error(file, sql, rows):
    """Run a statement on a file, add its rows to a list, and return its error or ""."""
    try:
        rows += file.execute(sql)
    except (apsw.Error, UnicodeDecodeError) as error:
        return str(error)
    return ""


def restore_foreign_file(servers, database, step):
    """Run a step's statements on a new file without the server's rules, and try to restore that file."""
    path = servers.directory / "foreign.db"
    path.unlink(missing_ok=True)
    with _opened(path) as file:
        instructions = count(step=1000)
        file.set_progress_handler(lambda: next(instructions) > MAX_FILE_INSTRUCTIONS, 1000)
        file.execute("PRAGMA synchronous = OFF; PRAGMA user_version = 1")
        for sql in step.statements:
            _local_error(file, sql, [])
    return [restore(servers, database, path, step.member)]


def insert_children(servers, database, step):
    """Make each foreign key refer to the rows of its parent. A backup shows them even if a query may not."""
    inserts = []
    with _opened(back_up(servers, database, step.member)) as file:
        for child in (name for kind, name, _, _, is_stored in _schema(file) if kind == "table" and is_stored):
            for _, _, parent, column, *_ in file.execute(f"PRAGMA foreign_key_list({identifier(child)})").fetchall():
                rows = []
                _local_error(file, f"SELECT * FROM {identifier(parent)} LIMIT {MAX_CHILDREN}", rows)
                sql = f"INSERT OR IGNORE INTO {identifier(child)} ({identifier(column)}) VALUES (?)"
                inserts.append((sql, [row[:1] for row in rows]))
    with _connect(servers, database) as connection:
        return [error_of(connection.executemany, sql, keys) for sql, keys in inserts if keys]
