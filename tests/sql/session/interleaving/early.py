"""The model of a transaction that the driver has begun earlier than ``sqlite3`` would."""

from __future__ import annotations

import _sqlite3
import ctypes
import sqlite3
import sys
from contextlib import closing

from tests.sql.session.interleaving.steps import Client, Step

DBCONFIG_ENABLE_FKEY = 1002
PLAIN_WRITE = Step(0, "write", "DELETE FROM unused")


class EarlyTransaction:
    """Asks ``sqlite3`` what ``BEGIN`` and ``PRAGMA foreign_keys`` would do on a file, without the driver's BEGIN."""

    def __init__(self):
        self.steps = []  # those that can begin or end a transaction there

    def run(self, step, model):
        """Return the outcome of a step on such a file, and give ``model`` the resulting ``foreign_keys``."""
        with closing(sqlite3.connect(":memory:")) as file:
            file.executescript(f"CREATE TABLE unused (a); PRAGMA foreign_keys = {_foreign_keys(model)}")
            client = Client(file, ())
            for earlier in self.steps:
                client.run(earlier)
            outcome = client.run(step)
            _set_foreign_keys(model, _foreign_keys(file))
        return outcome


def _foreign_keys(connection):
    return connection.execute("PRAGMA foreign_keys").fetchone()[0]


def _set_foreign_keys(connection, value):
    """Unlike the pragma, this also works inside a transaction."""
    if sys.version_info >= (3, 12):
        connection.setconfig(DBCONFIG_ENABLE_FKEY, value)
    else:  # the handle is the first field of CPython's object
        handle = ctypes.c_void_p.from_address(id(connection) + object.__basicsize__)
        ctypes.CDLL(getattr(_sqlite3, "__file__", None)).sqlite3_db_config(handle, DBCONFIG_ENABLE_FKEY, value, None)
    assert _foreign_keys(connection) == value
