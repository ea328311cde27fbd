"""Simulated clusters whose members run the server's complete route table, with its gate."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import replace
from functools import cache, partial
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.etcd.kv import range_pins
from dqlite_py.lib.config import ServerConfig
from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.server.api.routes import CallContext, MethodKind, Route, as_message_list
from dqlite_py.server.services import ServerServices
from dqlite_py.sql.service.machine import SqlMachine
from tests.kit.simulation.cluster import SimCluster, SimReplica


@cache
def cluster_token() -> ClusterToken:
    """Return the join token of every such cluster."""
    return ClusterToken.parse("simulated-token")


class ServedReplica(SimReplica):
    """A member with all services. ``routes`` are named like ``KV/Put``."""

    routes: dict[str, Route]

    def settings(self) -> ReplicaSettings:
        return replace(super().settings(), machine_for=lambda record: SqlMachine(record.quota_bytes))

    def services(self) -> list[Coroutine[Any, Any, None]]:
        config = ServerConfig()
        config = replace(config, authentication=replace(config.authentication, bcrypt_cost=4))
        without_tls = SimpleNamespace(
            jwt_keys=None, renewal=SimpleNamespace(expiry_monitor=SimpleNamespace(validities=tuple))
        )
        membership: Any = SimpleNamespace(
            token=cluster_token(), origin=None, tls=without_tls, is_founding=False, datadir=self.datadir
        )
        del self.parts.router._handlers[range_pins.PIN_PEER_CALL]  # registered again below
        services = ServerServices(config, membership, self.replica, self.machine, self.parts.seams, self.cluster.limits)
        self.served = services
        self.routes = {path.rpartition(".")[2]: route for path, route in services.guarded_routes().items()}
        return [self.replica.run(), *(work() for work in services.background_tasks)]

    async def call(self, name: str, request: Any, token: str = "") -> Any:
        """Send one request and return the response; of a stream, return the first response."""
        route, call = self.routes[name], CallContext(metadata={"token": token} if token else {})
        if route.kind is MethodKind.UNARY:
            return await route.handler(request, call)
        first: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

        async def send(response: Any) -> None:
            if not first.done():
                message = as_message_list(response)[0]
                is_encoded = isinstance(message, bytes)
                first.set_result(route.response_type.FromString(message) if is_encoded else message)

        async def requests() -> AsyncIterator[Any]:
            yield request
            await asyncio.shield(first)

        sent = requests() if route.kind is MethodKind.BIDI else request
        stream = asyncio.ensure_future(route.handler(sent, send, call))
        try:
            await asyncio.wait([first, stream], return_when=asyncio.FIRST_COMPLETED)
            return first.result() if first.done() else stream.result()
        finally:
            stream.cancel()
            await asyncio.gather(stream, return_exceptions=True)


class ServedCluster(SimCluster):
    """A simulated cluster whose members run all services."""

    def make_member(self, number: int) -> ServedReplica:
        return ServedReplica(self, number)

    async def start(self) -> None:
        # Passwords are hashed in an executor, and the virtual loop cannot wait for real threads.
        asyncio.get_running_loop().run_in_executor = partial(_run_inline, count())  # type: ignore[assignment]
        await super().start()


def _run_inline(salts: Iterator[int], _executor: None, work: Callable[[], Any]) -> asyncio.Future[Any]:
    done = asyncio.get_running_loop().create_future()
    with patch("bcrypt.gensalt", partial(_next_salt, salts)):
        done.set_result(work())
    return done


def _next_salt(salts: Iterator[int], cost: int, prefix: bytes) -> bytes:
    """Replace bcrypt's random salt, which would change the size of compressed log entries from run to run.

    Salts must differ, because a member recognizes a recreated user by its new hash.
    """
    return b"$%b$%02d$%021d." % (prefix, cost, next(salts))
