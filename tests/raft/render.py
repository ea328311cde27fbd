"""Render Raft values and trace events the way the transcripts print them."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from dqlite_py.raft import (
    ConfChange,
    ConfChangeKind,
    ConfChangeTransition,
    ConfState,
    Entry,
    EntryKind,
    Message,
    MessageKind,
    Role,
    Snapshot,
    TraceEvent,
    decode_conf_change,
)
from dqlite_py.raft.confchange import as_v2
from tests.raft.ready import LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, Ready, StorageMessage

ROLE_NAMES = {
    Role.FOLLOWER: "StateFollower",
    Role.PRE_CANDIDATE: "StatePreCandidate",
    Role.CANDIDATE: "StateCandidate",
    Role.LEADER: "StateLeader",
}
_ROLE_WORDS = {
    Role.FOLLOWER: "follower",
    Role.PRE_CANDIDATE: "pre-candidate",
    Role.CANDIDATE: "candidate",
    Role.LEADER: "leader",
}
KIND_NAMES = {kind: "Msg" + "".join(word.capitalize() for word in kind.name.split("_")) for kind in MessageKind}
_ENTRY_NAMES = {
    EntryKind.NORMAL: "EntryNormal",
    EntryKind.CONF_CHANGE: "EntryConfChange",
    EntryKind.CONF_CHANGE_V2: "EntryConfChangeV2",
}
_CHANGE_LETTERS = {
    ConfChangeKind.ADD_NODE: "v",
    ConfChangeKind.ADD_LEARNER_NODE: "l",
    ConfChangeKind.REMOVE_NODE: "r",
    ConfChangeKind.UPDATE_NODE: "u",
}
_CHANGE_NAMES = {
    ConfChangeKind.ADD_NODE: "ConfChangeAddNode",
    ConfChangeKind.ADD_LEARNER_NODE: "ConfChangeAddLearnerNode",
    ConfChangeKind.REMOVE_NODE: "ConfChangeRemoveNode",
    ConfChangeKind.UPDATE_NODE: "ConfChangeUpdateNode",
}
_TRANSITION_NAMES = {
    ConfChangeTransition.AUTO: "ConfChangeTransitionAuto",
    ConfChangeTransition.JOINT_IMPLICIT: "ConfChangeTransitionJointImplicit",
    ConfChangeTransition.JOINT_EXPLICIT: "ConfChangeTransitionJointExplicit",
}


def target(member: int) -> str:
    names = {LOCAL_APPEND_THREAD: "AppendThread", LOCAL_APPLY_THREAD: "ApplyThread"}
    return names.get(member, f"{member:x}")


def entry(e: Entry) -> str:
    head = f"{e.term}/{e.index} {_ENTRY_NAMES[e.kind]}"
    if e.kind == EntryKind.NORMAL:
        return f"{head} {json.dumps(e.data.decode())}"
    changes = as_v2(decode_conf_change(e)).changes
    return " ".join([head, *(f"{_CHANGE_LETTERS[c.kind]}{c.node_id}" for c in changes)])


def conf_state(state: ConfState) -> str:
    def ids(members: tuple[int, ...]) -> str:
        return f"[{' '.join(str(member) for member in members)}]"

    return (
        f"Voters:{ids(state.voters)} VotersOutgoing:{ids(state.voters_outgoing)} "
        f"Learners:{ids(state.learners)} LearnersNext:{ids(state.learners_next)} "
        f"AutoLeave:{str(state.auto_leave).lower()}"
    )


def snapshot(s: Snapshot) -> str:
    return f"Index:{s.index} Term:{s.term} ConfState:{conf_state(s.conf_state)}"


def message(m: Message, indent: str = "") -> str:
    text = f"{indent}{target(m.from_)}->{target(m.to)} {KIND_NAMES[m.kind]} Term:{m.term} Log:{m.log_term}/{m.index}"
    if m.reject:
        text += f" Rejected (Hint: {m.reject_hint})"
    if m.commit:
        text += f" Commit:{m.commit}"
    if m.vote:
        text += f" Vote:{m.vote}"
    if len(m.entries) == 1:
        text += f" Entries:[{entry(m.entries[0])}]"
    elif m.entries:
        lines = "".join(f"\n{indent}  {entry(e)}" for e in m.entries)
        text += f" Entries:[{lines}\n{indent}]"
    if m.snapshot is not None:
        text += f"\n{indent}  Snapshot: {snapshot(m.snapshot)}"
    if isinstance(m, StorageMessage) and m.responses:
        lines = "".join("\n" + message(r, indent + "  ") for r in m.responses)
        text += f" Responses:[{lines}\n{indent}]"
    return text


def ready(r: Ready) -> str:
    lines = []
    if r.soft_state is not None:
        lines.append(f"Lead:{r.soft_state.leader_id} State:{ROLE_NAMES[r.soft_state.role]}")
    if r.hard_state is not None:
        vote = f" Vote:{r.hard_state.vote}" if r.hard_state.vote else ""
        lines.append(f"HardState Term:{r.hard_state.term}{vote} Commit:{r.hard_state.commit}")
    if r.read_states:
        lines.append(f"ReadStates {[(s.index, s.context) for s in r.read_states]}")
    if r.entries:
        lines += ["Entries:", *map(entry, r.entries)]
    if r.snapshot is not None:
        lines.append(f"Snapshot {snapshot(r.snapshot)}")
    if r.committed_entries:
        lines += ["CommittedEntries:", *map(entry, r.committed_entries)]
    if r.messages:
        lines += ["Messages:", *map(message, r.messages)]
    if not lines:
        return "<empty Ready>"
    return "\n".join([f"Ready MustSync={str(r.must_sync).lower()}:", *lines])


def _change(change: object) -> str:
    general = change.as_v2() if isinstance(change, ConfChange) else change
    words = [f"transition:{_TRANSITION_NAMES[general.transition]}"]
    words += [f"changes:{{type:{_CHANGE_NAMES[step.kind]} node_id:{step.node_id}}}" for step in general.changes]
    return " ".join(words)


_AT = "[logterm: {log.last_term}, index: {log.last}"
_THEIRS = "[logterm: {message.log_term}, index: {message.index}]"
_LOG = "[commit: {log.committed}, lastindex: {log.last}, lastterm: {log.last_term}]"
_SNAPSHOT = "[index: {snapshot.index}, term: {snapshot.term}]"
_VOTE = f"{_AT}, vote: {{vote:x}}] %s {{kind}} %s {{message.from_:x}} {_THEIRS} at term {{term}}"

_LINES = {
    "newRaft": (
        "INFO newRaft ~ [peers: [{voters}], term: {term}, commit: {log.committed}, "
        "applied: {log.applied}, lastindex: {log.last}, lastterm: {log.last_term}]"
    ),
    "became": "INFO ~ became {role} at term {term}",
    "switched to configuration": "INFO ~ switched to configuration {configuration}",
    "leaving joint configuration": ("INFO initiating automatic transition out of joint configuration {at}"),
    "not leaving joint configuration": (
        "DEBUG not initiating automatic transition out of joint configuration {at}: {reason}"
    ),
    "ignoring conf change": "INFO ~ ignoring conf change {change} at config {at}: {reason}",
    # elections
    "is starting a new election": "INFO ~ is starting a new election at term {term}",
    "ignoring MsgHup because already leader": "DEBUG ~ ignoring MsgHup because already leader",
    "is unpromotable": "WARN ~ is unpromotable and can not campaign",
    "has pending configuration changes": (
        "WARN ~ cannot campaign at term {term} since there are still pending configuration changes to apply"
    ),
    "sent a vote request": f"INFO ~ {_AT}] sent {{kind}} request to {{to:x}} at term {{term}}",
    "cast": f"INFO ~ {_VOTE % ('cast', 'for')}",
    "rejected": f"INFO ~ {_VOTE % ('rejected', 'from')}",
    "ignored": (f"INFO ~ {_VOTE % ('ignored', 'from')}: lease is not expired (remaining ticks: {{left_ticks}})"),
    "received a vote": "INFO ~ received {kind}{rejection} from {message.from_:x} at term {term}",
    "has received votes": ("INFO ~ has received {granted} {kind} votes and {refused} vote rejections"),
    "received a message with higher term": (
        "INFO ~ [term: {term}] received a {kind} message with higher term from {message.from_:x} [term: {message.term}]"
    ),
    "ignored a message with lower term": (
        "INFO ~ [term: {term}] ignored a {kind} message with lower term from {message.from_:x} [term: {message.term}]"
    ),
    "ignored a report with lower term": (
        "INFO ~ [term: {term}] ignored entry appends from a {kind} message with lower term [term: {message.term}]"
    ),
    "stepped down since quorum is not active": ("WARN ~ stepped down to follower since quorum is not active"),
    "received MsgTimeoutNow": (
        "INFO ~ [term {term}] received MsgTimeoutNow from {message.from_:x} and starts an election to get leadership."
    ),
    "ignored MsgTimeoutNow": "DEBUG ~ [term {term}] ignored MsgTimeoutNow from {message.from_:x}",
    "forgetting leader": "INFO ~ forgetting leader {leader:x} at term {term}",
    "ignoring MsgForgetLeader due to ReadOnlyLeaseBased": ("ERROR ignoring MsgForgetLeader due to ReadOnlyLeaseBased"),
    # replication
    "dropping proposal": "INFO ~ {reason} at term {term}; dropping proposal",
    "dropping index reading msg": "INFO ~ {reason} at term {term}; dropping index reading msg",
    "rejected MsgApp": (
        f"DEBUG ~ [logterm: {{own_term}}, index: {{message.index}}] rejected MsgApp {_THEIRS} from {{message.from_:x}}"
    ),
    "received MsgAppResp(rejected)": (
        "DEBUG ~ received MsgAppResp(rejected, hint: (index {message.reject_hint}, "
        "term {message.log_term})) from {message.from_:x} for index {message.index}"
    ),
    "decreased progress": "DEBUG ~ decreased progress of {to:x} to [{progress}]",
    "failed to send message": ("DEBUG ~ failed to send message to {to:x} because it is unreachable [{progress}]"),
    "found conflict": (
        "INFO found conflict at index {index} [existing term: {existing_term}, conflicting term: {new_term}]"
    ),
    "replace the unstable entries": "INFO replace the unstable entries from index {index}",
    "truncate the unstable entries": "INFO truncate the unstable entries before index {index}",
    "missing from unstable log": ("INFO entry at index {index} missing from unstable log; ignoring"),
    "mismatched in unstable log": (
        "INFO entry at (index,term)=({index},{stable_term}) mismatched with entry at "
        "({index},{held_term}) in unstable log; ignoring"
    ),
    # leadership transfer
    "starts to transfer leadership": ("INFO ~ [term {term}] starts to transfer leadership to {to:x}"),
    "ignored transfer": "DEBUG ~ [term {term}] ignored transfer to {to:x}: {reason}",
    "abort previous transfer": ("INFO ~ [term {term}] abort previous transferring leadership to {to:x}"),
    "sends MsgTimeoutNow immediately": (
        "INFO ~ sends MsgTimeoutNow to {to:x} immediately as {to:x} already has up-to-date log"
    ),
    "sent MsgTimeoutNow": "INFO ~ sent MsgTimeoutNow to {to:x} after received MsgAppResp",
    # snapshots
    "sends no snapshot": "DEBUG ~ sends no snapshot to {to:x}: {reason}",
    "sent snapshot": (
        "DEBUG ~ [firstindex: {first_index}, commit: {log.committed}] sent "
        f"snapshot{_SNAPSHOT} to {{to:x}} [{{progress}}]"
    ),
    "paused sending replication messages": ("DEBUG ~ paused sending replication messages to {to:x} [{progress}]"),
    "recovered from needing snapshot": (
        "DEBUG ~ recovered from needing snapshot, resumed sending replication messages to {to:x} [{progress}]"
    ),
    "snapshot succeeded": ("DEBUG ~ snapshot succeeded, resumed sending replication messages to {to:x} [{progress}]"),
    "snapshot failed": ("DEBUG ~ snapshot failed, resumed sending replication messages to {to:x} [{progress}]"),
    "restored snapshot": f"INFO ~ {_LOG} restored snapshot {_SNAPSHOT}",
    "fast-forwarded commit to snapshot": (f"INFO ~ {_LOG} fast-forwarded commit to snapshot {_SNAPSHOT}"),
    "answered a restored snapshot": (f"INFO ~ [commit: {{log.committed}}] restored snapshot {_SNAPSHOT}"),
    "answered an ignored snapshot": (f"INFO ~ [commit: {{log.committed}}] ignored snapshot {_SNAPSHOT}"),
    "refused a snapshot": "WARN ~ attempted to restore snapshot but {reason}",
    "starts to restore snapshot": (
        "INFO log [committed={log.committed}, applied={log.applied}, applying={log.applying}, "
        "unstable.offset={log.offset}, unstable.offsetInProgress={log.offset_in_progress}, "
        f"len(unstable.Entries)={{unstable}}] starts to restore snapshot {_SNAPSHOT}"
    ),
}
"""The line that etcd-io/raft logs for each event; ``~`` stands for the member id."""


def event(e: TraceEvent) -> tuple[str, str]:
    """Return the level and text of the log line for an event; an empty level is never shown."""
    facts = dict(e.fields)
    reason = str(facts.get("reason", ""))
    if e.description.startswith("dropping") and not reason.startswith(("no leader", "not forwarding")):
        return "", ""
    received, log, votes = facts.get("message"), facts.get("log"), facts.get("votes")
    if received is not None:
        facts["kind"] = received.kind
        facts["rejection"] = " rejection" if received.reject else ""
    if log is not None:
        facts["first_index"], facts["unstable"] = log.first_index(), len(log.unstable)
        facts["own_term"] = 0 if received is None else log.term_or_zero(received.index)
    if votes is not None:
        counted = [granted for voter, granted in votes.items() if voter in facts["voters"]]
        facts["granted"], facts["refused"] = counted.count(True), counted.count(False)
    for name, shown in _SHOWN.items():
        if name in facts:
            facts[name] = shown(facts[name])
    level, _, line = _LINES[e.description].partition(" ")
    return level, line.replace("~", "{node:x}", 1).format(**facts)


_SHOWN: dict[str, Callable[[Any], str]] = {
    "kind": KIND_NAMES.__getitem__,
    "role": _ROLE_WORDS.__getitem__,
    "change": _change,
    "voters": lambda voters: ",".join(f"{voter:x}" for voter in sorted(voters)),
}
