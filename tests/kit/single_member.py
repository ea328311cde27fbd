"""A cluster of one member in this process."""

from __future__ import annotations

from contextlib import closing

import dqlite_py
from dqlite_py.sql.session import admin
from harness.embedded import url as free_url

TIMEOUT_S = 60
FLAGS = {"heartbeat-interval": 20, "sql-idle-timeout": "600s"}  # the leader checks busy timeouts at each heartbeat


class SingleMember:
    def __init__(self, directory):
        self.directory, self.http_url = directory, free_url()
        self.node = dqlite_py.Node(
            directory / "n1", name="n1", listen_client_urls=self.http_url, listen_peer_urls=free_url(), flags=FLAGS
        )

    def __enter__(self):
        self.node.__enter__()
        assert self.node.ready(TIMEOUT_S)
        return self

    def __exit__(self, *details):
        self.node.__exit__(*details)

    def url(self, database, _first_member=0):
        return f"{self.http_url.replace('http', 'dqlite')}/{database}?create=true&timeout_s={TIMEOUT_S}"

    def drop(self, database):
        with closing(dqlite_py.connect(self.url(database))) as connection:
            connection.run(admin.drop_database(connection.session.servers, database))
