"""All intentional differences between this server and the two etcd versions, with their reasons."""

from __future__ import annotations

from typing import Any

from harness.products import NEWER_ETCD, OLDER_ETCD
from tests.interop.differential.accepted_auth import ACCEPTED_AUTH
from tests.interop.differential.accepted_types import AcceptedDifference, Mismatch
from tests.interop.differential.methods import METHODS
from tests.interop.differential.responses import UNKNOWN_LEASE
from tests.interop.differential.watches import UNWATCHED

# The error prefixes for an unparsable message, in unary calls and in streams.
MALFORMED = ("grpc: error unmarshalling request: ", "grpc: failed to unmarshal the received message")
NO_SPACE = "etcdserver: mvcc: database space exceeded"
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
TXN_ERRORS = (  # errors that prevent a transaction from running
    *("etcdserver: key not found", "etcdserver: requested lease not found", COMPACTED),
    "etcdserver: mvcc: required revision is a future revision",
)


def _differs_in_parser_message(mismatch: Mismatch) -> bool:
    if mismatch.step.do == "Watch":
        return _ended_with_other_parser_message(mismatch)
    if mismatch.step.do == "RangeStream" and mismatch.version == OLDER_ETCD:  # etcd was sent a unary Range instead
        unary, streaming = MALFORMED
        is_ours_malformed = mismatch.is_error(mismatch.ours, "INTERNAL", streaming)
        return is_ours_malformed and mismatch.is_error(mismatch.theirs, "INTERNAL", unary)
    return any(
        mismatch.is_error(mismatch.ours, "INTERNAL", words) and mismatch.is_error(mismatch.theirs, "INTERNAL", words)
        for words in MALFORMED
    )


def _refused_by_etcds_parser(mismatch: Mismatch) -> bool:
    if mismatch.step.do == "Watch":
        return _ended_by_a_wire_type(mismatch.theirs) and not _ended_by_a_wire_type(mismatch.ours)
    malformed = any(mismatch.is_error(mismatch.theirs, "INTERNAL", words) for words in MALFORMED)
    return malformed and not mismatch.is_error(mismatch.ours, "INTERNAL")


def _ended_by_a_wire_type(views: dict[int, dict[str, Any]]) -> bool:
    ends = [end for view in views.values() for end in view.get("watch -2", ())]
    return any("wrong wireType" in end.get("text", "") for end in ends)


def _ended_with_other_parser_message(mismatch: Mismatch) -> bool:
    """Return whether the streams differ only in the text of a parse error."""
    views = [
        {number: _without_words(view) for number, view in side.items()} for side in (mismatch.ours, mismatch.theirs)
    ]
    return bool(views[0] == views[1])


def _without_words(view: dict[str, Any]) -> dict[str, Any]:
    ends = view.get("watch -2", [])
    if not ends or "unmarshal" not in ends[0]["text"]:
        return view
    return {**view, "watch -2": [{**end, "text": ""} for end in ends]}


def _begins_before_all_revisions(mismatch: Mismatch) -> bool:
    start = mismatch.step.message.get("create_request", {}).get("start_revision", 0)
    return isinstance(start, int) and start < 0


def _sort_option_unknown(mismatch: Mismatch) -> bool:
    return mismatch.is_error(mismatch.ours, "INVALID_ARGUMENT", "etcdserver: invalid sort option")


def _hash_at_compaction(mismatch: Mismatch) -> bool:
    ours = mismatch.ours
    return (
        mismatch.is_error(mismatch.theirs, "OUT_OF_RANGE", COMPACTED)
        and not mismatch.is_error(ours)
        and ours["header"]["revision"] >= ours["compact_revision"]
    )


def _progress_before_the_future(mismatch: Mismatch) -> bool:
    return mismatch.has_future_watcher and _without(-1, mismatch.ours) == _without(-1, mismatch.theirs)


def _progress_without_watchers(mismatch: Mismatch) -> bool:
    return bool(_without(UNWATCHED, mismatch.ours) == _without(UNWATCHED, mismatch.theirs))


def _progress_beside_a_compacted_watcher(mismatch: Mismatch) -> bool:
    was_compacted = any("compact_revision" in str(view) for view in mismatch.theirs.values())
    return was_compacted and _without(-1, mismatch.ours) == _without(-1, mismatch.theirs)


def _without(watch_id: int, views: dict[int, dict[str, Any]]) -> Any:
    return {
        number: {name: responses for name, responses in view.items() if name != f"watch {watch_id}"}
        for number, view in views.items()
    }


def _range_not_streamed(mismatch: Mismatch) -> bool:
    return mismatch.is_error(mismatch.ours, "UNIMPLEMENTED", "RangeStream does not support ")


def _streamed_by_another_target(mismatch: Mismatch) -> bool:
    return bool(mismatch.step.message.get("sort_target")) and not mismatch.is_error(mismatch.theirs)


def _keys_without_leases(mismatch: Mismatch) -> bool:
    is_keys_only = "'keys_only': True" in str(mismatch.step.message)
    return is_keys_only and _without_leases(mismatch.ours) == _without_leases(mismatch.theirs)


def _without_leases(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_leases(one) for name, one in value.items() if name != "lease"}
    return [_without_leases(one) for one in value] if isinstance(value, list) else value


def _downgrade_not_there(mismatch: Mismatch) -> bool:
    return mismatch.step.message.get("action") == 2 and mismatch.is_error(
        mismatch.theirs, "FAILED_PRECONDITION", "etcdserver: no inflight downgrade job"
    )


def _downgrade_of_one_version(mismatch: Mismatch) -> bool:
    reason = "etcdserver: invalid downgrade target version"
    requested_version = mismatch.step.message.get("version")
    return (requested_version == "3.4.0" and mismatch.is_error(mismatch.ours, "INVALID_ARGUMENT", reason)) or (
        requested_version == "3.5.0" and mismatch.is_error(mismatch.theirs, "INVALID_ARGUMENT", reason)
    )


def _wrong_and_corrupt(mismatch: Mismatch) -> bool:
    wrong = ("etcdserver: key is not provided", "etcdserver: too large lease TTL")
    return mismatch.is_error(mismatch.theirs, text="etcdserver: corrupt cluster") and any(
        mismatch.is_error(mismatch.ours, text=text) for text in wrong
    )


def _reports_other_txn_error(mismatch: Mismatch) -> bool:
    return all(
        any(mismatch.is_error(side, text=text) for text in TXN_ERRORS) for side in (mismatch.ours, mismatch.theirs)
    )


def _differs_in_implicit_leases(mismatch: Mismatch) -> bool:
    if mismatch.step.do != "LeaseLeases":
        return mismatch.is_error(mismatch.theirs, text=NO_SPACE) and mismatch.is_error(mismatch.ours)
    if mismatch.is_error(mismatch.ours) or mismatch.is_error(mismatch.theirs):
        return False
    named = [
        [lease for lease in side["leases"] if lease["ID"] != UNKNOWN_LEASE] for side in (mismatch.ours, mismatch.theirs)
    ]
    return bool(named[0] == named[1])


ACCEPTED: tuple[AcceptedDifference, ...] = (
    AcceptedDifference(
        name="parser error messages",
        calls=tuple(METHODS),
        etcd="Returns the message of Go's parser for an unparsable request.",
        ours="Returns the message of Python's parser, with the same code and prefix as etcd.",
        reason=("The rest of the text comes from the library, and also differs between etcd versions."),
        covers=_differs_in_parser_message,
    ),
    AcceptedDifference(
        name="known field of another wire type",
        calls=tuple(METHODS),
        etcd="Rejects the message: INTERNAL, wrong wireType.",
        ours="Treats the field as unknown and ignores it.",
        reason=("The protobuf specification requires this. etcd 3.7, which no longer uses gogoproto, does the same."),
        covers=_refused_by_etcds_parser,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="unknown sort order or target",
        calls=("Range", "RangeStream", "Txn"),
        etcd="Accepts any number as an order, and may crash on an unknown target.",
        ours="INVALID_ARGUMENT, etcdserver: invalid sort option.",
        reason="So does etcd from 3.5.2 on.",
        covers=_sort_option_unknown,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="an invalid request during a CORRUPT alarm",
        calls=("Proclaim", "Resign", "LeaseGrant"),
        etcd="Reports that the cluster is corrupt.",
        ours="Reports that the key is missing, or that the lease's TTL is too large.",
        reason="Both reject the request, and both errors are true.",
        covers=_wrong_and_corrupt,
    ),
    AcceptedDifference(
        name="HashKV at the compact revision",
        calls=("HashKV",),
        etcd="Rejects the compact revision itself as compacted.",
        ours="Returns the hash.",
        reason="So does etcd from 3.6 on, and all other calls can read that revision.",
        covers=_hash_at_compaction,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="progress while a watcher waits for a future revision",
        calls=("Watch",),
        etcd="Responds to a progress request immediately, regardless of the watchers' state.",
        ours=("Does not respond while a watcher of the stream is behind or starts at a later revision."),
        reason=("So does etcd from 3.5.8 on: a response means that all watchers have reached its revision."),
        covers=_progress_before_the_future,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="progress on a stream without watchers",
        calls=("Watch",),
        etcd="Responds.",
        ours="Does not respond.",
        reason="So does etcd from 3.5.8 on: there is no watcher whose progress it could report.",
        covers=_progress_without_watchers,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="progress on a stream with a compacted watcher",
        calls=("Watch",),
        etcd="Stops responding to progress requests on that stream.",
        ours="Responds for the remaining watchers.",
        reason="The compacted watcher was cancelled, and the others are waiting for the response.",
        covers=_progress_beside_a_compacted_watcher,
        versions=(NEWER_ETCD,),
    ),
    AcceptedDifference(
        name="watch that starts at a negative revision",
        calls=("Watch",),
        etcd="Creates the watcher, and then cancels it as compacted.",
        ours="Sends one response that is both created and cancelled, with ID -1 and the reason.",
        reason="So does etcd from 3.6 on.",
        covers=_begins_before_all_revisions,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="ranges that are not streamed",
        calls=("RangeStream",),
        etcd="Has no RangeStream, so the comparison uses Range, which has no such restrictions.",
        ours="UNIMPLEMENTED for any order other than by key, and with filters.",
        reason="So does etcd 3.7, whose clients then fall back to Range.",
        covers=_range_not_streamed,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="streamed ranges with a sort target other than the key and no order",
        calls=("RangeStream",),
        etcd=("Sorts each chunk separately and continues after its last key, so keys are repeated or not counted."),
        ours="Responds as to the same Range.",
        reason="etcd's result is not useful to any client.",
        covers=_streamed_by_another_target,
        versions=(NEWER_ETCD,),
    ),
    AcceptedDifference(
        name="leases in keys-only ranges",
        calls=("Range", "RangeStream", "Txn"),
        etcd="Omits the leases with keys_only, unless the keys are sorted by value.",
        ours="Returns them.",
        reason="So does etcd up to 3.6.",
        covers=_keys_without_leases,
        versions=(NEWER_ETCD,),
    ),
    AcceptedDifference(
        name="version to downgrade to",
        calls=("Downgrade",),
        etcd="Can be downgraded only to 3.4.",
        ours="Can be downgraded only to 3.5.",
        reason="The target is the version before the one that a server reports.",
        covers=_downgrade_of_one_version,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="downgrade to 3.5",
        calls=("Downgrade",),
        etcd="Can be downgraded only to 3.6.",
        ours="Can be downgraded only to 3.5.",
        reason="The target is the version before the one that a server reports, and this server reports 3.6.",
        covers=_downgrade_of_one_version,
        diverges=True,
        versions=(NEWER_ETCD,),
    ),
    AcceptedDifference(
        name="cancelling a downgrade that is not in progress",
        calls=("Downgrade",),
        etcd="Returns FAILED_PRECONDITION, no inflight downgrade job.",
        ours="Returns OK, because no downgrade is in progress afterwards.",
        reason="So does etcd from 3.6 on.",
        covers=_downgrade_not_there,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="which of a transaction's errors is reported",
        calls=("Txn",),
        etcd="Checks all puts before any range, and a put's key before its lease.",
        ours=("Reports the first error in the order of the operations, and checks the lease before the key."),
        reason="So does etcd 3.7.",
        covers=_reports_other_txn_error,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="implicit leases whose ID is never returned",
        calls=("LeaseLeases", "Proclaim", "Resign", "Lock", "Campaign"),
        etcd=(
            "Grants a 60 s lease for every Proclaim and Resign without one, and for a Lock or "
            "Campaign that fails before it needs it. The client never learns its ID. If there is "
            "no space for that lease, the request fails for that reason."
        ),
        ours="Grants a lease only when a Lock or Campaign needs it for its key.",
        reason="Such a lease expires by itself and has no keys.",
        covers=_differs_in_implicit_leases,
    ),
    *ACCEPTED_AUTH,
)


def find_accepted(mismatch: Mismatch) -> AcceptedDifference | None:
    """Return the first accepted difference that explains a mismatch, or None."""
    for one in ACCEPTED:
        if mismatch.version in one.versions and mismatch.step.do in one.calls and one.covers(mismatch):
            return one
    return None
