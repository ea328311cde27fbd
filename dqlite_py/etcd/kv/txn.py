"""Execution of etcd transactions: evaluate the compares, then run one branch atomically."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

from dqlite_py import errors
from dqlite_py.etcd.kv import leases, ranges, store
from dqlite_py.etcd.kv.commands import CompareAndPut
from dqlite_py.etcd.kv.store import KeyRow, KeyWriter, RevisionView
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import SqlConnection

_Compare = rpc_pb2.Compare
_MOD, _EQUAL = _Compare.MOD, _Compare.EQUAL
_TARGETS: dict[int, tuple[Callable[[KeyRow], Any], str]] = {
    _Compare.VERSION: (operator.attrgetter("version"), "version"),
    _Compare.CREATE: (operator.attrgetter("create_revision"), "create_revision"),
    _Compare.MOD: (operator.attrgetter("mod_revision"), "mod_revision"),
    _Compare.VALUE: (lambda row: row.value or b"", "value"),
    _Compare.LEASE: (operator.attrgetter("lease"), "lease"),
}
_RESULTS: dict[int, Callable[[Any, Any], bool]] = {
    _Compare.EQUAL: operator.eq,
    _Compare.GREATER: operator.gt,
    _Compare.LESS: operator.lt,
    _Compare.NOT_EQUAL: operator.ne,
}
# etcd behaviour: an unknown compare target compares equal, and an unknown operator always holds.
_UNKNOWN_TARGET: tuple[Callable[[KeyRow], Any], str] = (lambda _row: 0, "")
_ALWAYS: Callable[[Any, Any], bool] = lambda _found, _wanted: True  # noqa: E731


class CompareAndPutExecutor:
    """The fast path for transactions that consist of one compare and one put. Only for the writer thread."""

    def __init__(self, writer: KeyWriter) -> None:
        self._writer = writer
        # Each response is a copy of this one, which takes a third of the time of building it.
        self._response = response = rpc_pb2.TxnResponse(succeeded=True)
        self._header, self._put_header = response.header, response.responses.add().response_put.header

    def execute(self, session: SqlConnection, parts: CompareAndPut) -> rpc_pb2.TxnResponse | None:
        """Execute the transaction, and return its response. Raises LeaseNotFound.

        Returns None, without any effect, unless the compare holds and tests the mod revision of the put's
        key for equality, as Kubernetes does. The caller then runs the transaction with ``execute_txn``.
        """
        (compare, put), writer = parts, self._writer
        key, lease = put.key, put.lease
        if compare.target != _MOD or compare.result != _EQUAL or compare.key != key:
            return None
        previous = writer.latest_rows.get(key) or writer.latest_row(session, key)
        if compare.mod_revision != (0 if previous is None else previous.id >> store.MAIN_REVISION_SHIFT):
            return None
        if lease and not leases.can_attach_keys(session, lease):
            raise errors.LeaseNotFound
        self._header.revision = self._put_header.revision = writer.write_key(session, key, put.value, lease, previous)
        response = rpc_pb2.TxnResponse()
        response.CopyFrom(self._response)
        return response


class _Branch(NamedTuple):
    """The branch of a transaction, success or failure, that its compares selected.

    ``steps`` has one tuple per operation: its type, the operation, and for a nested transaction the
    branch selected there.
    """

    succeeded: bool
    steps: list[tuple[str | None, rpc_pb2.RequestOp, _Branch | None]]


def execute_txn(
    request: rpc_pb2.TxnRequest, view: RevisionView, writer: KeyWriter | None = None
) -> rpc_pb2.TxnResponse:
    """Execute a validated etcd transaction and return its response.

    ``view`` shows the store as it is before the transaction. ``writer`` performs the writes, and is
    None for a read-only transaction.

    The order is etcd's. First all compares, including nested ones, are evaluated on the prior
    state. Then everything that can fail is checked, raising FutureRevision, Compacted, KeyNotFound
    or LeaseNotFound. Only then is anything written.

    In the outer header only the revision is set. Nested transactions have an empty header, and all
    other nested responses have a header with only the revision (etcd behaviour).
    """
    branch = _choose_branch(request, view)
    _check_branch(branch, view)
    response = rpc_pb2.TxnResponse()
    _run_branch(branch, view, writer, response)
    response.header.revision = view.revision if writer is None else writer.revision
    return response


def _choose_branch(request: rpc_pb2.TxnRequest, view: RevisionView) -> _Branch:
    succeeded = True
    for compare in request.compare:
        if not _compare_holds(compare, view):
            succeeded = False
            break
    steps: list[tuple[str | None, rpc_pb2.RequestOp, _Branch | None]] = []
    for op in request.success if succeeded else request.failure:
        kind = op.WhichOneof("request")
        steps.append((kind, op, _choose_branch(op.request_txn, view) if kind == "request_txn" else None))
    return _Branch(succeeded, steps)


def _compare_holds(compare: rpc_pb2.Compare, view: RevisionView) -> bool:
    read, field = _TARGETS.get(compare.target, _UNKNOWN_TARGET)
    test = _RESULTS.get(compare.result, _ALWAYS)
    wanted = getattr(compare, field) if field else 0
    by_value = compare.target == _Compare.VALUE
    cached = None
    if view.latest_rows is not None and not by_value and not compare.range_end:
        cached = view.latest_rows.get(compare.key)
    if cached is not None:
        return bool(test(read(cached), wanted))
    empty = True
    for row in store.select_range(view.session, compare.key, compare.range_end, view.id_bound, with_value=by_value):
        empty = False
        if not test(read(row), wanted):
            return False
    # etcd behaviour: for an absent key a value compare fails, and all other fields are zero.
    return not empty or (not by_value and bool(test(0, wanted)))


def _check_branch(branch: _Branch, view: RevisionView) -> None:
    """Raise the first error that a transaction's selected branch would cause, without running it.

    For a put, a missing lease is reported before a missing key.
    """
    session = view.session
    for _, op, nested in branch.steps:
        put = op.request_put  # empty for other operations
        if nested is not None:
            _check_branch(nested, view)
        elif op.request_range.revision:
            ranges.require_readable_revision(view, op.request_range.revision)
        elif put.lease and not leases.can_attach_keys(session, put.lease):
            raise errors.LeaseNotFound
        elif (put.ignore_value or put.ignore_lease) and (
            store.find_latest_key_row(session, put.key, view.id_bound, with_value=False) is None
        ):
            raise errors.KeyNotFound


def _run_branch(branch: _Branch, view: RevisionView, writer: KeyWriter | None, response: rpc_pb2.TxnResponse) -> None:
    response.succeeded = branch.succeeded
    for kind, op, nested in branch.steps:
        op_response = response.responses.add()
        if kind == "request_range":
            now = view if writer is None else view._replace(revision=writer.revision)
            op_response.response_range.CopyFrom(ranges.execute_range(op.request_range, now))
            continue
        assert writer is not None
        if kind == "request_put":
            writer.put(view.session, op.request_put, op_response.response_put)
        elif kind == "request_delete_range":
            deleted = writer.delete_range(view.session, op.request_delete_range)
            op_response.response_delete_range.CopyFrom(deleted)
        elif nested is not None:
            op_response.response_txn.header.SetInParent()
            _run_branch(nested, view, writer, op_response.response_txn)
