"""All intentional differences between this server and the two etcd versions, with their reasons."""

from __future__ import annotations

from typing import Any

from tests.differential.accepted_users import ACCEPTED_OF_USERS
from tests.differential.answers import NOBODYS
from tests.differential.meant import Accepted, Found
from tests.differential.methods import METHODS
from tests.differential.watches import UNWATCHED
from tests.kit.products import NEWER, OLDER

# The error prefixes for an unparsable message, in unary calls and in streams.
MALFORMED = (
    "grpc: error unmarshalling request: ",
    "grpc: failed to unmarshal the received message ",
)
NO_SPACE = "etcdserver: mvcc: database space exceeded"
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
MISTAKES = (  # errors that prevent a transaction from running
    *("etcdserver: key not found", "etcdserver: requested lease not found", COMPACTED),
    "etcdserver: mvcc: required revision is a future revision",
)


def _refused_in_other_words(found: Found) -> bool:
    if found.step.do == "Watch":
        return _ended_in_other_words(found)
    return any(
        found.refused(found.ours, "INTERNAL", words)
        and found.refused(found.theirs, "INTERNAL", words)
        for words in MALFORMED
    )


def _refused_by_etcds_parser(found: Found) -> bool:
    if found.step.do == "Watch":
        return _ended_by_a_wire_type(found.theirs) and not _ended_by_a_wire_type(found.ours)
    malformed = any(found.refused(found.theirs, "INTERNAL", words) for words in MALFORMED)
    return malformed and not found.refused(found.ours, "INTERNAL")


def _ended_by_a_wire_type(views: dict[int, dict[str, Any]]) -> bool:
    ends = [end for view in views.values() for end in view.get("watch -2", ())]
    return any("wrong wireType" in end.get("text", "") for end in ends)


def _ended_in_other_words(found: Found) -> bool:
    """Return whether the streams differ only in the text of a parse error."""
    views = [
        {number: _without_words(view) for number, view in side.items()}
        for side in (found.ours, found.theirs)
    ]
    return bool(views[0] == views[1])


def _without_words(view: dict[str, Any]) -> dict[str, Any]:
    ends = view.get("watch -2", [])
    if not ends or "unmarshal" not in ends[0]["text"]:
        return view
    return {**view, "watch -2": [{**end, "text": ""} for end in ends]}


def _begins_before_all_revisions(found: Found) -> bool:
    start = found.step.message.get("create_request", {}).get("start_revision", 0)
    return isinstance(start, int) and start < 0


def _sort_option_unknown(found: Found) -> bool:
    return found.refused(found.ours, "INVALID_ARGUMENT", "etcdserver: invalid sort option")


def _hash_at_compaction(found: Found) -> bool:
    ours = found.ours
    return (
        found.refused(found.theirs, "OUT_OF_RANGE", COMPACTED)
        and not found.refused(ours)
        and ours["header"]["revision"] >= ours["compact_revision"]
    )


def _progress_before_the_future(found: Found) -> bool:
    return found.waits and _without(-1, found.ours) == _without(-1, found.theirs)


def _progress_without_watchers(found: Found) -> bool:
    return bool(_without(UNWATCHED, found.ours) == _without(UNWATCHED, found.theirs))


def _progress_beside_a_compacted_watcher(found: Found) -> bool:
    was_compacted = any("compact_revision" in str(view) for view in found.theirs.values())
    return was_compacted and _without(-1, found.ours) == _without(-1, found.theirs)


def _without(watch_id: int, views: dict[int, dict[str, Any]]) -> Any:
    return {
        number: {name: told for name, told in view.items() if name != f"watch {watch_id}"}
        for number, view in views.items()
    }


def _range_not_streamed(found: Found) -> bool:
    return found.refused(found.ours, "UNIMPLEMENTED", "RangeStream does not support ")


def _streamed_by_another_target(found: Found) -> bool:
    return bool(found.step.message.get("sort_target")) and not found.refused(found.theirs)


def _keys_without_leases(found: Found) -> bool:
    asked_for_keys = "'keys_only': True" in str(found.step.message)
    return asked_for_keys and _without_leases(found.ours) == _without_leases(found.theirs)


def _without_leases(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_leases(one) for name, one in value.items() if name != "lease"}
    return [_without_leases(one) for one in value] if isinstance(value, list) else value


def _downgrade_not_there(found: Found) -> bool:
    return found.step.message.get("action") == 2 and found.refused(
        found.theirs, "FAILED_PRECONDITION", "etcdserver: no inflight downgrade job"
    )


def _downgrade_of_one_version(found: Found) -> bool:
    reason = "etcdserver: invalid downgrade target version"
    asked = found.step.message.get("version")
    return (asked == "3.4.0" and found.refused(found.ours, "INVALID_ARGUMENT", reason)) or (
        asked == "3.5.0" and found.refused(found.theirs, "INVALID_ARGUMENT", reason)
    )


def _wrong_and_corrupt(found: Found) -> bool:
    wrong = ("etcdserver: key is not provided", "etcdserver: too large lease TTL")
    return found.refused(found.theirs, text="etcdserver: corrupt cluster") and any(
        found.refused(found.ours, text=text) for text in wrong
    )


def _first_mistake(found: Found) -> bool:
    return all(
        any(found.refused(side, text=text) for text in MISTAKES)
        for side in (found.ours, found.theirs)
    )


def _leases_of_nobody(found: Found) -> bool:
    if found.step.do != "LeaseLeases":
        return found.refused(found.theirs, text=NO_SPACE) and found.refused(found.ours)
    if found.refused(found.ours) or found.refused(found.theirs):
        return False
    named = [
        [lease for lease in side["leases"] if lease["ID"] != NOBODYS]
        for side in (found.ours, found.theirs)
    ]
    return bool(named[0] == named[1])


ACCEPTED: tuple[Accepted, ...] = (
    Accepted(
        name="words of the parser",
        calls=tuple(METHODS),
        etcd="Says what Go's parser says of a message that can not be read.",
        ours=(
            "Says what Python's parser says, with the same code, and after the same words as etcd."
        ),
        reason="The rest of the text is the library's and differs between etcd's versions too.",
        covers=_refused_in_other_words,
    ),
    Accepted(
        name="known field of another wire type",
        calls=tuple(METHODS),
        etcd="Refuses the message: INTERNAL, wrong wireType.",
        ours="Takes the field for one it does not know, and ignores it.",
        reason=(
            "The protobuf specification says so, and etcd 3.7 does the same: its generated code "
            "is no longer gogoproto's."
        ),
        covers=_refused_by_etcds_parser,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="unknown sort order or target",
        calls=("Range", "RangeStream", "Txn"),
        etcd="Takes any number for an order; a target that it does not know may end it.",
        ours="INVALID_ARGUMENT, etcdserver: invalid sort option.",
        reason="So does etcd from 3.5.2 on.",
        covers=_sort_option_unknown,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="a wrong request while the alarm CORRUPT is raised",
        calls=("Proclaim", "Resign", "LeaseGrant"),
        etcd="Says that the cluster is corrupt.",
        ours="Says that the key is not provided, or the lease's TTL too large.",
        reason="Both refuse it, and both are right.",
        covers=_wrong_and_corrupt,
    ),
    Accepted(
        name="HashKV at the compact revision",
        calls=("HashKV",),
        etcd="Refuses the compact revision itself as compacted.",
        ours="Answers with the checksum.",
        reason="So does etcd from 3.6 on; that revision can be read by all other calls.",
        covers=_hash_at_compaction,
        versions=(OLDER,),
    ),
    Accepted(
        name="progress while a watcher waits for the future",
        calls=("Watch",),
        etcd="Answers a request for progress at once, whatever the watchers have got.",
        ours="No answer while a watcher of the stream is behind, or starts at a later revision.",
        reason="So does etcd from 3.5.8 on: an answer means that all watchers are that far.",
        covers=_progress_before_the_future,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="progress on a stream without watchers",
        calls=("Watch",),
        etcd="Answers.",
        ours="No answer.",
        reason="So does etcd from 3.5.8 on: there is nobody whose progress it could be.",
        covers=_progress_without_watchers,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="progress beside a watcher that was compacted",
        calls=("Watch",),
        etcd="Answers no request for progress any more on a stream with such a watcher.",
        ours="Answers for those that are left.",
        reason="The watcher was cancelled, and the others wait for the answer.",
        covers=_progress_beside_a_compacted_watcher,
        versions=(NEWER,),
    ),
    Accepted(
        name="watch that starts at a negative revision",
        calls=("Watch",),
        etcd="Makes the watcher, and cancels it as compacted.",
        ours="Answers that it is made and cancelled in one, with id -1 and the reason.",
        reason="So does etcd from 3.6 on.",
        covers=_begins_before_all_revisions,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="ranges that are not streamed",
        calls=("RangeStream",),
        etcd="Has no RangeStream: it is asked by Range instead, which knows no limits.",
        ours="UNIMPLEMENTED for another order than that of keys, and with filters.",
        reason="So does etcd 3.7, whose clients turn to Range then.",
        covers=_range_not_streamed,
        versions=(OLDER,),
    ),
    Accepted(
        name="ranges that are streamed by another target than the key, in no order",
        calls=("RangeStream",),
        etcd=(
            "Sorts each piece by itself and goes on after the last key of it: keys come twice, or "
            "are not counted."
        ),
        ours="Answers as to the same Range.",
        reason="Nobody wants the former.",
        covers=_streamed_by_another_target,
        versions=(NEWER,),
    ),
    Accepted(
        name="leases of keys without values",
        calls=("Range", "RangeStream", "Txn"),
        etcd="With keys_only it leaves out the leases, unless the keys are sorted by value.",
        ours="Tells them.",
        reason="So does etcd up to 3.6.",
        covers=_keys_without_leases,
        versions=(NEWER,),
    ),
    Accepted(
        name="version to downgrade to",
        calls=("Downgrade",),
        etcd="Can be downgraded to 3.4 only.",
        ours="To 3.5 only.",
        reason="It is the version before the one that a server presents.",
        covers=_downgrade_of_one_version,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="cancelling a downgrade that is not there",
        calls=("Downgrade",),
        etcd="Answers FAILED_PRECONDITION, no inflight downgrade job.",
        ours="OK: there is none afterwards.",
        reason="So does etcd from 3.6 on.",
        covers=_downgrade_not_there,
        versions=(OLDER,),
    ),
    Accepted(
        name="which of a transaction's mistakes is told",
        calls=("Txn",),
        etcd="Looks at all puts before any range, and at a put's key before its lease.",
        ours="Tells the first in the order of the operations, and the lease before the key.",
        reason="So does etcd 3.7.",
        covers=_first_mistake,
        versions=(OLDER,),
    ),
    Accepted(
        name="leases that nobody was told of",
        calls=("LeaseLeases", "Proclaim", "Resign", "Lock", "Campaign"),
        etcd=(
            "Grants a lease of 60 s for every Proclaim and Resign that names none, and for a Lock "
            "or Campaign that fails before it needs it; nobody learns its id. Without space for it "
            "that is the reason to refuse."
        ),
        ours="A lease is granted only to stand in line with.",
        reason="It ends by itself and holds nothing.",
        covers=_leases_of_nobody,
    ),
    *ACCEPTED_OF_USERS,
)


def explanation(found: Found) -> Accepted | None:
    """Return the first accepted difference that explains a mismatch, or None."""
    for one in ACCEPTED:
        if found.version in one.versions and found.step.do in one.calls and one.covers(found):
            return one
    return None
