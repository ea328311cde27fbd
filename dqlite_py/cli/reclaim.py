"""``dqlite-py reclaim``: compacting the keyspace, releasing its free pages and clearing the NOSPACE alarm.

Every step is idempotent, so a step can be retried on another server, and the command can be repeated.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle, islice
from typing import Final, TypeVar

import click
from grpc import StatusCode

from dqlite_py.admin.remote.endpoints import (
    CallRefused,
    ClientTlsOptions,
    ServerTarget,
    connection_and_output_options,
    parse_endpoints,
)
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection
from dqlite_py.admin.remote.survey import survey_voters
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.cli.usage_scan import describe_largest_consumer
from dqlite_py.etcd.kubernetes import COMPACT_REVISION_KEY
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb.usage_pb2 import ScanUsageRequest
from dqlite_py.server.status.disks import LOW_DISK_REMEDY
from dqlite_py.server.status.findings import ClusterView, member_name
from dqlite_py.server.status.formatting import format_size
from dqlite_py.server.status.quotas import USAGE_WARNING_RATIO

T = TypeVar("T")

ATTEMPTS: Final = 12  # of one step; together they outlast an election
RETRY_DELAY_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.2
LONG_CALL_TIMEOUT_S: Final = 600.0
# With less room than this, or than a tenth of a small quota, the alarm would return at once.
MIN_ROOM_BYTES: Final = 16 << 20
LIST_ALARMS: Final = rpc.AlarmRequest(action=rpc.AlarmRequest.GET, alarm=rpc.NOSPACE)  # a linearizable read
STILL_FULL_ADVICE: Final = """Delete keys{or_history}, and run `dqlite-py reclaim` again.
Kubernetes must write in order to delete most objects, so give it room first:
  1. On each server in turn: dqlite-py service set --quota-backend-bytes {quota_bytes}
     (Restart a server that is not an installed service with this flag.)
  2. dqlite-py reclaim --keep-history
  3. Find the objects with `dqlite-py usage`, and delete them with `k3s kubectl delete`.
  4. dqlite-py reclaim"""


@click.command("reclaim", cls=SuggestingCommand)
@click.option("--keep-history", is_flag=True, help="Do not compact; only release free pages and clear the alarm.")
@click.option(
    "--wait",
    "wait_s",
    type=click.IntRange(0, 3600),
    default=5,
    show_default=True,
    metavar="SECONDS",
    help="Time that running lists and watches get to pass the revision before it is compacted.",
)
@connection_and_output_options
def command(keep_history: bool, wait_s: int, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Free space in the etcd keyspace, and clear the NOSPACE alarm.

    The command compacts the history and shrinks the file on all servers, while clients keep running.
    It deletes no live key, but `snapshot restore` can afterwards bring back deleted keys only from a
    backup. It needs the role root. If the keyspace or a disk is still full, it says what else to do,
    and exits with code 1.
    """
    view = survey_voters(parse_endpoints(endpoints, tls), tls)
    targets = [report.target for report in view.reports]
    before = _retry(targets, _current_status)
    revision = None if keep_history else before.header.revision
    if revision is not None:
        _say(f"Compacting up to revision {revision}" + (f" in {wait_s} s. Press Ctrl-C to cancel." if wait_s else "."))
        _say("This discards the history from which `dqlite-py snapshot restore` can bring back deleted keys.")
        time.sleep(wait_s)
    size_bytes = _retry(targets, partial(_shrink, revision=revision))
    quota_bytes, strictest = _smallest_quota(view)
    is_full = quota_bytes > 0 and quota_bytes - size_bytes < min(MIN_ROOM_BYTES, quota_bytes // 10)
    alarmed = _retry(targets, _alarmed_members if is_full else _clear_alarms)
    if revision is not None and not (is_full or alarmed):
        _retry(targets, partial(_notify_kubernetes, revision=revision))
    _print_result(revision, before.dbSize, size_bytes, quota_bytes, output, has_alarm=bool(alarmed))
    if is_full:
        or_history = " or omit --keep-history" if keep_history else ""
        advice = STILL_FULL_ADVICE.format(or_history=or_history, quota_bytes=2 * max(quota_bytes, size_bytes))
        largest = describe_largest_consumer(targets)
        raise CallRefused(f"the keyspace still fills the quota of {strictest}.\n{largest}.\n{advice}")
    if alarmed:
        names = ", ".join(member_name(view, member_id) for member_id in alarmed)
        raise CallRefused(
            f"the NOSPACE alarm of {names} remains. If `dqlite-py status --cluster` reports a full disk, "
            f"{LOW_DISK_REMEDY}; the alarm then clears by itself. Otherwise raise its --quota-backend-bytes"
        )
    if 0 < USAGE_WARNING_RATIO * quota_bytes < size_bytes:
        _say("The keyspace is still near its quota. Run `dqlite-py usage` to find keys to delete.")


def _say(text: str) -> None:
    click.echo(text, err=True)


def _print_result(
    revision: int | None, before_bytes: int, size_bytes: int, quota_bytes: int, output: str, *, has_alarm: bool
) -> None:
    if output == "json":
        sizes = {"db_size_before_bytes": before_bytes, "db_size_bytes": size_bytes, "quota_bytes": quota_bytes or None}
        click.echo(json.dumps({"compact_revision": revision, **sizes, "alarm": has_alarm}, indent=2))
        return
    quota = f" of {format_size(quota_bytes)}" if quota_bytes else ""
    click.echo(f"The keyspace used {format_size(before_bytes)}, and now uses {format_size(size_bytes)}{quota}.")
    click.echo("The NOSPACE alarm is still active." if has_alarm else "No NOSPACE alarm is active.")


def _smallest_quota(view: ClusterView) -> tuple[int, str]:
    """Return the smallest quota, or 0 if there is none, and the names of the servers that have it."""
    quotas = {member_name(view, report.member_id): report.status.dbSizeQuota for report in view.reports}
    smallest = min((quota for quota in quotas.values() if quota > 0), default=0)
    return smallest, ", ".join(sorted(name for name, quota in quotas.items() if quota == smallest))


def _retry(targets: Sequence[ServerTarget], step: Callable[[ServerConnection], T]) -> T:
    """Run ``step`` on each server in turn until one is available. Raises CallRefused."""
    for target in islice(cycle(targets), ATTEMPTS):
        try:
            with ServerConnection(target) as server:
                return step(server)
        except ServerCallFailed as error:
            if error.code not in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED):
                raise
            failure = error.message
        time.sleep(RETRY_DELAY_S)
    raise CallRefused(f"{failure}. It is safe to run `dqlite-py reclaim` again")


def _current_status(server: ServerConnection) -> rpc.StatusResponse:
    server.call(LIST_ALARMS)  # waits until the server has caught up
    status: rpc.StatusResponse = server.call(rpc.StatusRequest())
    return status


def _shrink(server: ServerConnection, revision: int | None) -> int:
    """Compact up to ``revision`` unless it is None, release the free pages, and return the new size."""
    if revision is not None:
        # Polling notices a lost server sooner than one long call, which only etcd needs.
        request = rpc.CompactionRequest(revision=revision, physical=_is_compacting(server) is None)
        try:
            server.call(request, LONG_CALL_TIMEOUT_S)
        except ServerCallFailed as error:
            if error.code is not StatusCode.OUT_OF_RANGE:  # an earlier attempt or another client has compacted
                raise
    while _is_compacting(server):
        time.sleep(POLL_INTERVAL_S)
    _say("Releasing free pages.")
    server.call(rpc.DefragmentRequest(), LONG_CALL_TIMEOUT_S)
    return _current_status(server).dbSize


def _is_compacting(server: ServerConnection) -> bool | None:
    """Return whether a compaction is still deleting rows, or None for etcd, which does not report it."""
    server.call(LIST_ALARMS)
    try:
        return bool(server.call(ScanUsageRequest(prefix=b"\0")).is_compacting)
    except ServerCallFailed as error:
        if error.is_unimplemented:
            return None
        raise


def _alarmed_members(server: ServerConnection) -> list[int]:
    return [alarm.memberID for alarm in server.call(LIST_ALARMS).alarms]


def _clear_alarms(server: ServerConnection) -> list[int]:
    """Clear the NOSPACE alarms, and return the members that still have one, as those with a full disk do."""
    for member_id in _alarmed_members(server):
        server.call(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=member_id, alarm=rpc.NOSPACE))
    return _alarmed_members(server)


def _notify_kubernetes(server: ServerConnection, revision: int) -> None:
    """Record a compaction as one kube-apiserver does for the others, if the keyspace has their record.

    They then drop older revisions from their caches, and skip their own next compaction, which would fail.
    """
    for record in server.call(rpc.RangeRequest(key=COMPACT_REVISION_KEY)).kvs:
        value = b"%d" % revision
        if record.value.isdigit() and (len(record.value), record.value) < (len(value), value):
            unchanged = rpc.Compare(key=record.key, target=rpc.Compare.MOD, mod_revision=record.mod_revision)
            put = rpc.RequestOp(request_put=rpc.PutRequest(key=record.key, value=value))
            server.call(rpc.TxnRequest(compare=[unchanged], success=[put]))
