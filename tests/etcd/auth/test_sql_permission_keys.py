"""A permission on an SQL database does not allow storing data in the etcd keyspace."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.etcd.auth.state import (
    FIRST_AUTH_REVISION,
    READWRITE,
    ROOT_NAME,
    AuthState,
    Caller,
    RangePermission,
    User,
)
from dqlite_py.etcd.kv.permissions import authorize_txn, empty_lease_key_lookup
from dqlite_py.pb import rpc_pb2
from dqlite_py.sql.service.access import require_write_permission

DATABASE_KEY = b"dqlite/sql/shop"
TENANT = Caller("shop", FIRST_AUTH_REVISION)
STATE = AuthState(
    enabled=True,
    users={
        "shop": User(b"", no_password=True, roles=("shop",)),
        ROOT_NAME: User(b"", no_password=True, roles=(ROOT_NAME,)),
    },
    roles={"shop": (RangePermission(DATABASE_KEY, b"", READWRITE), RangePermission(b"own", b"", READWRITE))},
)


def authorize_put(state: AuthState, caller: Caller, key: bytes) -> None:
    txn = rpc_pb2.TxnRequest(failure=[rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key))])
    authorize_txn(state, caller, txn, empty_lease_key_lookup)


def test_a_tenant_cannot_put_the_key_of_its_database() -> None:
    with pytest.raises(PermissionDenied):
        authorize_put(STATE, TENANT, DATABASE_KEY)
    authorize_put(STATE, TENANT, b"own")
    require_write_permission(STATE, TENANT, "shop")


def test_the_key_is_an_ordinary_one_for_root_and_without_authentication() -> None:
    authorize_put(STATE, Caller(ROOT_NAME, FIRST_AUTH_REVISION), DATABASE_KEY)
    authorize_put(replace(STATE, enabled=False), TENANT, DATABASE_KEY)
