"""Redirection of named SQLite files to a cluster, for unmodified ``sqlite3`` programs.

Every Python process under ``dqlite-py run`` imports this package when it starts, so the driver is
imported only when a redirected file is opened.
"""

from __future__ import annotations

import json
import os
import sqlite3
import sqlite3.dbapi2
import sys
from contextlib import closing
from typing import Final

from dqlite_py.client.redirection import files, proxies

DATABASES_VARIABLE: Final = "DQLITE_PY_REDIRECTED_FILES"  # a JSON object: the URL of each path
STARTUP_DIRECTORY: Final = os.path.join(os.path.dirname(os.path.abspath(__file__)), "startup")
_ANY_TABLE: Final = "SELECT 1 FROM sqlite_schema LIMIT 1"


def redirect(path: str | os.PathLike[str], url: str) -> None:
    """Make ``sqlite3`` open the database at ``url`` instead of the file ``path``.

    The redirection lasts until the process ends, and applies to the Python processes that it starts
    afterwards. Other files are not affected. Python code that opens, copies, moves or deletes
    ``path`` itself gets a PermissionError.

    Call this function before importing the code that uses the file. A ``connect`` function that was
    imported from ``sqlite3`` earlier raises OperationalError for ``path``.

    Raises OperationalError if ``path`` contains data or is already redirected to
    another URL, and the errors of ``dqlite_py.connect``. Nothing has changed in these cases.
    """
    from dqlite_py.client import connect

    if os.fspath(path) in {"", ":memory:"}:
        raise files.operational_error(f"cannot redirect {os.fspath(path)!r}: it is not the path of a file")
    real_path = os.path.realpath(path)
    if files.URL_BY_PATH.get(real_path, url) != url:
        raise files.operational_error(f"cannot redirect {real_path}: it is already redirected to another URL")
    files.require_no_data(real_path)
    with closing(connect(url, autocommit=True)) as connection:
        has_tables = connection.execute(_ANY_TABLE).fetchone() is not None
    # Programs test whether the file exists to decide whether they must create their tables.
    if has_tables and os.path.isdir(os.path.dirname(real_path)):
        files.create_placeholder(real_path)
    _install({real_path: url})
    os.environ[DATABASES_VARIABLE] = json.dumps(files.URL_BY_PATH)
    search_path = os.environ["PYTHONPATH"].split(os.pathsep) if os.environ.get("PYTHONPATH") else []
    if search_path[:1] != [STARTUP_DIRECTORY]:
        os.environ["PYTHONPATH"] = os.pathsep.join([STARTUP_DIRECTORY, *search_path])


def redirect_as_parent_did() -> None:
    """Apply the redirections that the environment names, without contacting a server."""
    _install(json.loads(os.environ[DATABASES_VARIABLE]))


def _install(url_by_path: dict[str, str]) -> None:
    files.add_redirections(url_by_path)
    if sqlite3.connect is not proxies.connect:
        sys.addaudithook(files.refuse_direct_access)
        files.replace_os_access()
        for module in (sqlite3, sqlite3.dbapi2):
            vars(module).update(connect=proxies.connect, Connection=proxies.Connection, Cursor=proxies.Cursor)
