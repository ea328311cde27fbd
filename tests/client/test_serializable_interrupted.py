"""A serialization conflict stays in force even if the driver is interrupted while reporting it."""

from __future__ import annotations

import pytest

from dqlite_py import client, connect
from dqlite_py.sql.session.transaction import ClientTransaction
from tests.kit.fakes.sql import FakeSql


def test_a_conflict_is_raised_again_after_its_rollback_was_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the next write would be based on data that another client has changed."""

    async def interrupted(transaction: ClientTransaction) -> None:
        transaction.close()
        raise KeyboardInterrupt

    with FakeSql() as fake:
        url = fake.url()
        connection, other = connect(url, isolation_level="SERIALIZABLE"), connect(url)
        other.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (1)")
        (balance,) = connection.execute("SELECT a FROM t").fetchone()
        other.execute("UPDATE t SET a = a + 10")
        other.commit()
        with monkeypatch.context() as patch:
            patch.setattr(ClientTransaction, "rollback", interrupted)
            with pytest.raises(KeyboardInterrupt):
                connection.execute("UPDATE t SET a = ?", (balance + 1,))
        with pytest.raises(client.TransactionLost):
            connection.execute("UPDATE t SET a = ?", (balance + 1,))
        connection.rollback()
        assert connection.execute("SELECT a FROM t").fetchone() == (11,)
        connection.close()
        other.close()
