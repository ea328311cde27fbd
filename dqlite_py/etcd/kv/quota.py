"""The storage quota of the key-value store, and estimates of the bytes that each request adds.

This follows etcd 3.6. The member that receives a request compares the size of its own database,
including free pages, with its own quota. If the quota is exceeded, the member raises the NOSPACE
alarm. All members then refuse writes that add data, until an operator clears the alarm.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import NoReturn

from dqlite_py import errors
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

logger = logging.getLogger(__name__)

PUT_OVERHEAD_BYTES = 256
# Requests may use 1/1024 of the free quota before the size is checked again.
ALLOWANCE_DIVISOR = 1024
LEASE_COST_BYTES = 64


class StorageQuota:
    """Checks requests against the database size limit. A negative limit disables the check."""

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine, limit_bytes: int) -> None:
        self._replica = replica
        self._machine = machine
        self._limit_bytes = limit_bytes
        # Bytes that may be admitted without checking the database size again.
        self._allowance_bytes = 0
        self._is_raising_alarm = False

    def has_space_for(self, cost_bytes: int) -> bool:
        """Return whether the database can grow by ``cost_bytes`` bytes without exceeding the quota.

        The result is always True for 0 bytes. The quota can be exceeded slightly, for two reasons.
        Requests that were admitted but are not yet applied do not count (etcd behaviour). Also, the
        database size is not read for every request, so writes through other members are noticed
        late.
        """
        if cost_bytes <= self._allowance_bytes:
            self._allowance_bytes -= cost_bytes
            return True
        if self._limit_bytes < 0 or not cost_bytes:
            return True
        free_bytes = self._limit_bytes - self._replica.db_size_bytes
        self._allowance_bytes = max(0, free_bytes) // ALLOWANCE_DIVISOR
        return cost_bytes < free_bytes

    async def set_alarm_and_raise_no_space(self) -> NoReturn:
        """Activate this member's NOSPACE alarm if that is not done yet, then raise NoSpace."""
        own = (self._replica.member_id, int(rpc_pb2.NOSPACE))
        if own not in self._machine.alarms and not self._is_raising_alarm:
            self._is_raising_alarm = True
            try:
                await self._raise_alarm()
            finally:
                self._is_raising_alarm = False
        raise errors.NoSpace

    async def _raise_alarm(self) -> None:
        alarm = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=self._replica.member_id, alarm=rpc_pb2.NOSPACE
        )
        try:
            await self._replica.write(KvCommand(KvCommandKind.ALARM, alarm))
        except errors.DqliteError as failure:
            # The request is refused anyway, and the next request retries the alarm.
            logger.warning("cannot raise the NOSPACE alarm; the next write retries it", extra={"reason": str(failure)})
        else:
            logger.warning(
                "raised the NOSPACE alarm because the keyspace exceeds --quota-backend-bytes; see docs/disk-space.md",
                extra={"quota_bytes": self._limit_bytes},
            )


def put_cost_bytes(request: rpc_pb2.PutRequest) -> int:
    """Estimate by how many bytes a put grows the database."""
    return PUT_OVERHEAD_BYTES + len(request.key) + len(request.value)


def txn_cost_bytes(request: rpc_pb2.TxnRequest) -> int:
    """Estimate by how many bytes a transaction grows the database.

    The puts of each branch are added up, including those in nested transactions, and the larger sum
    is returned.
    """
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
