"""The storage quota."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import NoReturn

from dqlite_py import errors
from dqlite_py.kv.commands import Command, Kind
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

logger = logging.getLogger(__name__)

PUT_OVERHEAD_BYTES = 256
GRANTED_PART = 1024  # of the room left: how large a part requests may fill before the next look
LEASE_BYTES = 64


class Quota:
    """Judges whether a request fits; ``limit_bytes`` below zero means that everything does."""

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine, limit_bytes: int) -> None:
        self._replica = replica
        self._machine = machine
        self._limit_bytes = limit_bytes
        self._granted_bytes = 0  # what still fits without another look at the database
        self._raising = False

    def fits(self, cost_bytes: int) -> bool:
        """Tell whether a request of this cost may be executed; one that costs nothing always may.

        Requests that were let through and wait do not count, so what is under way may exceed the
        quota a little (etcd behaviour); so may what others write between two looks, see
        ``GRANTED_PART``.
        """
        if cost_bytes <= self._granted_bytes:
            self._granted_bytes -= cost_bytes
            return True
        if self._limit_bytes < 0 or not cost_bytes:
            return True
        room_bytes = self._limit_bytes - self._replica.db_size_bytes
        self._granted_bytes = max(0, room_bytes) // GRANTED_PART
        return cost_bytes < room_bytes

    async def refuse(self) -> NoReturn:
        """Raise this member's NOSPACE alarm, unless it is or is being raised; raise NoSpace."""
        own = (self._replica.member_id, int(rpc_pb2.NOSPACE))
        if own not in self._machine.alarms and not self._raising:
            self._raising = True
            try:
                await self._raise_alarm()
            finally:
                self._raising = False
        raise errors.NoSpace

    async def _raise_alarm(self) -> None:
        alarm = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE,
            memberID=self._replica.member_id,
            alarm=rpc_pb2.NOSPACE,
        )
        try:
            await self._replica.write(Command(Kind.ALARM, alarm))
        except errors.DqliteError as failure:
            # The request is refused all the same, and the next one tries again.
            logger.warning("the alarm NOSPACE could not be raised", extra={"reason": str(failure)})
        else:
            logger.warning("alarm NOSPACE", extra={"quota_bytes": self._limit_bytes})


def put_cost_bytes(request: rpc_pb2.PutRequest) -> int:
    """Return by how much a put is reckoned to grow the database."""
    return PUT_OVERHEAD_BYTES + len(request.key) + len(request.value)


def txn_cost_bytes(request: rpc_pb2.TxnRequest) -> int:
    """Return the cost of the dearer branch, nested transactions included; without puts it is 0."""
    return max(_cost_bytes(request.success), _cost_bytes(request.failure))


def _cost_bytes(operations: Iterable[rpc_pb2.RequestOp]) -> int:
    total = 0
    for op in operations:
        match op.WhichOneof("request"):
            case "request_put":
                total += put_cost_bytes(op.request_put)
            case "request_txn":
                total += txn_cost_bytes(op.request_txn)
    return total
