"""The KV service and a simple model must give the same response to every random request."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv import leases, validation
from dqlite_py.etcd.kv.compactor import Compactor
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.service import KvService
from dqlite_py.etcd.lease.service import LeaseStore
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_replica import SingleReplica
from tests.kit.models.etcd_model import EtcdModel
from tests.kit.models.random_requests import Request, RequestSource, comparable

REQUESTS = 600


class ServiceAndModel:
    """The service and the model, which get the same requests."""

    def __init__(self, seed: int) -> None:
        self.machine = EtcdStateMachine()
        self.replica = SingleReplica(self.machine)
        self.replica.forwards = seed % 2 == 0
        self.service = KvService(self.replica, self.machine)
        self.leases = LeaseStore(self.replica, self.machine)
        self.compactor = Compactor(self.replica, self.machine)
        self.model = EtcdModel()
        self.source = RequestSource(seed)
        service, model = self.service, self.model
        self.methods: dict[str, tuple[Callable[[Any], Awaitable[Any]], Callable[[Any], Any]]] = {
            "Put": (service.put, model.put),
            "Range": (service.range, model.range),
            "DeleteRange": (service.delete_range, model.delete_range),
            "Txn": (service.txn, model.txn),
            "Compact": (service.compact, model.compact),
            "LeaseGrant": (self.leases.grant, model.lease_grant),
            "LeaseRevoke": (self.leases.revoke, model.lease_revoke),
        }

    async def step(self) -> None:
        request = self.source.next()
        if request.method not in self.methods:
            return
        handler, oracle = self.methods[request.method]
        found = await call_service(handler, request)
        if is_malformed(request.message):
            assert isinstance(found, errors.RequestRefused)
            return
        expected = call_model(oracle, request)
        assert comparable_result(request, found) == comparable_result(request, expected), str(request)
        if not isinstance(found, errors.DqliteError):
            self.source.learn(request, found)

    async def check_state(self) -> None:
        model, session = self.model, self.replica.session
        assert self.machine.revision == model.revision
        for revision in range(max(model.compacted, 1), model.revision + 1):
            everything = rpc.RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
            found = await self.service.range(everything)
            assert list(found.kvs) == list(model.state(revision).values()), revision
        assert dict(self.leases.load(session)) == model.leases
        for lease in model.leases:
            assert leases.keys_of_lease(session, lease) == model.lease_keys(lease)


async def call_service(handler: Callable[[Any], Awaitable[Any]], request: Request) -> Any:
    try:
        return await handler(request.message)
    except errors.RequestRefused as refusal:
        return refusal


def call_model(oracle: Callable[[Any], Any], request: Request) -> Any:
    try:
        return oracle(request.message)
    except errors.RequestRefused as refusal:
        return refusal


def is_malformed(message: Any) -> bool:
    """Return whether validation refuses the request. The model handles only valid ones."""
    checks: dict[type, Callable[[Any], None]] = {
        rpc.PutRequest: validation.validate_put,
        rpc.RangeRequest: validation.validate_range,
        rpc.DeleteRangeRequest: validation.validate_delete_range,
        rpc.TxnRequest: lambda txn: validation.validate_txn(txn, 128),
    }
    try:
        checks.get(type(message), lambda _: None)(message)
    except errors.RequestRefused:
        return True
    return False


def comparable_result(request: Request, answer: Any) -> Any:
    if isinstance(answer, errors.DqliteError):
        return type(answer)
    return comparable(request, answer)


@pytest.mark.parametrize("seed", range(6))
def test_responses_and_history_match_the_model(seed: int) -> None:
    async def run() -> None:
        pair = ServiceAndModel(seed)
        async with asyncio.TaskGroup() as group:
            compacting = group.create_task(pair.compactor.run())
            for _ in range(REQUESTS):
                await pair.step()
            await pair.check_state()
            compacting.cancel()

    asyncio.run(run())
