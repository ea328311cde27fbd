"""Creation, cloning and removal of Django's test databases."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import closing
from typing import Any

from django.db.backends.base.creation import BaseDatabaseCreation

import dqlite_py.client
from dqlite_py.client.network import open_session
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.transport import run_blocking


class DatabaseCreation(BaseDatabaseCreation):
    """The manager of test databases, which uses the cluster's admin calls instead of files."""

    def _run_admin_call(self, call: Callable[[FailoverClient], Any]) -> Any:
        """Run an administrative call on a temporary session, and return its result."""
        params = self.connection.get_connection_params()
        session = open_session(Settings.parse(**params))
        try:
            return run_blocking(call(session.servers))
        finally:
            run_blocking(session.close())

    def _exists(self, name: str) -> bool:
        return name in [one.name for one in self._run_admin_call(admin.list_databases)]

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        name: str = self._get_test_db_name()
        if self._exists(name):
            if keepdb:
                return name
            if not autoclobber:
                answer = input(
                    f"The test database {name!r} already exists. Type 'yes' to delete it, or 'no' to cancel: "
                )
                if answer != "yes":
                    self.log("Tests cancelled.")
                    sys.exit(1)
            self._destroy_test_db(name, verbosity)
        self._run_admin_call(lambda servers: admin.create_database(servers, name))
        return name

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        name = self.get_test_db_clone_settings(suffix)["NAME"]
        if self._exists(name):
            if keepdb:
                return
            self._destroy_test_db(name, verbosity)
        params = self.connection.get_connection_params()
        with (
            closing(dqlite_py.client.connect(**params)) as source,
            closing(dqlite_py.client.connect(**params | {"database": name})) as target,
        ):
            source.backup(target)

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        del verbosity
        self._run_admin_call(lambda servers: admin.drop_database(servers, test_database_name))
