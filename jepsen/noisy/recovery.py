"""Recovery after a phase, through the public API only: users drop their data, and writes resume."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial

from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient, Login, RpcFailed
from jepsen.nodes.process import NodeProcess
from jepsen.noisy.accounts import PASSWORD, TIMEOUT_S, create_database, etcd_client, execute
from jepsen.noisy.kubernetes import LEASE_TTL_S
from jepsen.noisy.phases import SCHEMA, TABLE

RECOVERY_LIMIT_S = 90.0
RETRY_INTERVAL_S = 0.25
PROBE_DATABASE = "probe"


class NotRecovered(Exception):
    """A step of the recovery still failed at the deadline; the text names it."""


def recover(nodes: Sequence[NodeProcess], databases: Mapping[str, str], deadline: float) -> None:
    """Drop the given users' databases, and wait until every member accepts writes again.

    Raises NotRecovered after ``deadline``, which is a value of ``time.monotonic``.
    """

    def retry(step: str, work: Callable[[], object]) -> None:
        while True:
            try:
                work()
            except RpcFailed as error:
                if time.monotonic() > deadline or not all(node.running for node in nodes):
                    raise NotRecovered(f"{step}: {error}") from None
                time.sleep(RETRY_INTERVAL_S)
            else:
                return

    root = nodes[0].client
    for database, user in databases.items():
        with closing(etcd_client(nodes[0].address.client, Login(user, PASSWORD))) as client:
            drop_table = partial(execute, client, database, f"DROP TABLE IF EXISTS {TABLE}")
            retry(f"dropping the table of {database}", drop_table)
    for database in databases:
        drop = sql.DropDatabaseRequest(name=database, if_exists=True)
        retry(f"dropping {database}", partial(root.call, drop, TIMEOUT_S))
    for node in nodes:
        retry(f"an SQL write on {node.name}", partial(_write_row, node.client))
        retry(f"an etcd write on {node.name}", partial(_write_key, node.client))
    retry("waiting for the alarms to clear", partial(_require_no_alarm, root))


def _write_row(root: EtcdClient) -> None:
    create_database(root, PROBE_DATABASE, SCHEMA)
    execute(root, PROBE_DATABASE, f"INSERT INTO {TABLE} VALUES (randomblob(100000))")


def _write_key(root: EtcdClient) -> None:
    """Send a transaction that is admitted as a put, but creates no revision outside the history."""
    never = rpc.Compare(key=b"probe", target=rpc.Compare.VERSION, result=rpc.Compare.LESS)
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=b"probe", value=bytes(2000)))
    root.call(rpc.TxnRequest(compare=[never], success=[put]))
    root.call(rpc.LeaseGrantRequest(TTL=LEASE_TTL_S))


def _require_no_alarm(root: EtcdClient) -> None:
    if alarms := root.call(rpc.AlarmRequest(action=rpc.AlarmRequest.GET)).alarms:
        raise RpcFailed("FAILED_PRECONDITION", f"still raised: {list(alarms)}")
