"""After an error that made the server roll a transaction back, its second half is not committed."""

from __future__ import annotations

from typing import Any

import pytest

from dqlite_py import client, connect
from dqlite_py.pb import sql_pb2
from dqlite_py.replica.sqlite.statement_errors import SQLITE_INTERRUPT, SQLITE_TOOBIG
from dqlite_py.sql.session.transaction import ClientTransaction
from tests.kit.fakes.sql import FakeSql


@pytest.mark.parametrize("code", [SQLITE_TOOBIG, SQLITE_INTERRUPT])
def test_a_transaction_that_the_server_ended_requires_a_rollback(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    """The exception is OR ROLLBACK, whose author knows that it ends the transaction."""

    async def undone(transaction: ClientTransaction) -> Any:
        transaction.close()
        error = sql_pb2.StatementError(code=code, message="too much")
        return sql_pb2.TransactResponse(error=error)

    with FakeSql() as fake:
        connection = connect(fake.url())
        connection.executescript("CREATE TABLE t (a INTEGER PRIMARY KEY)")
        connection.execute("INSERT INTO t VALUES (1)")
        with monkeypatch.context() as patch:
            patch.setattr(ClientTransaction, "_receive", undone)
            with pytest.raises(client.DatabaseError):
                connection.execute("INSERT INTO t VALUES (2)")
        with pytest.raises(client.TransactionLost):
            connection.execute("INSERT INTO t VALUES (3)")
        with pytest.raises(client.TransactionLost):
            connection.commit()
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
        connection.execute("INSERT OR ROLLBACK INTO t VALUES (1)")
        with pytest.raises(client.IntegrityError):
            connection.execute("INSERT OR ROLLBACK INTO t VALUES (1)")
        assert not connection.in_transaction  # as in sqlite3
        connection.close()
