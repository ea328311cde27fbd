"""Checks strict serializability of the whole store by replaying it in revision order.

Every etcd response carries the revision of the store, and every write creates a revision. The
responses therefore determine the only possible order of the operations, and the check is exact. It
replays the operations in that order on the model, compares every response in full, and checks the
order against real time.

A revision that no response accounts for was written by a request of unknown outcome. The replay
searches for that request among those that were sent early enough and agree with every observed pair
(see evidence.py). A narrow first pass tries only the likely requests. It can show that a history is
valid, but only the exhaustive second pass reports violations.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from jepsen.checkers.evidence import Evidence, collect_evidence
from jepsen.checkers.realtime import RevisionFloor, check_order
from jepsen.checkers.result import Deadline, Result, describe, truncate
from jepsen.history import Operation
from jepsen.model.store import FIRST_REVISION, StoreModel, Txn, same_response, txn_of

KV_FUNCTIONS = frozenset({"txn", "put", "range", "delete", "compact"})
MAX_STEPS = 2_000_000
MAX_NARROW_STEPS = 100_000
MAX_NARROW_DELAY_REVISIONS = 50  # between the invocation of a write and its own revision


@dataclass(slots=True)
class ReplayFailure:
    """The reason why the replay could not continue."""

    revision: int
    kind: str
    message: str
    operations: tuple[Operation, ...]


@dataclass(slots=True)
class TxnOperation:
    """An operation together with its request, normalized to a transaction."""

    operation: Operation
    txn: Txn

    @property
    def wrote(self) -> bool:
        """Whether the response shows that the store changed."""
        reply = self.operation.response
        if not reply or not self.txn.may_write:
            return False
        ops = self.txn.success if reply.get("succeeded", True) else self.txn.failure
        return any(
            op["op"] == "put" or (op["op"] == "delete" and response["deleted"] > 0)
            for op, response in zip(ops, reply["responses"], strict=False)
        )


class StoreReplay:
    """Replays one history. Afterwards, ``store`` holds all revisions that could be explained."""

    def __init__(self, operations: Sequence[Operation], *, time_limit_s: float = 60.0) -> None:
        self._began_s = time.monotonic()
        self.result = Result("whole store")
        self.store = StoreModel()
        self.writers: dict[int, Operation] = {}
        self.complete = False
        self._deadline = Deadline(time_limit_s)
        self._steps = 0
        self._narrow = True
        self._failure: ReplayFailure | None = None
        self._writes: dict[int, TxnOperation] = {}
        self._reads: dict[int, list[TxnOperation]] = {}
        self._unknown: list[TxnOperation] = []
        self._used: set[int] = set()
        self._pinned: dict[int, TxnOperation] = {}
        self._evidence: Evidence = collect_evidence(operations)
        self._floor: RevisionFloor = self._index_operations(operations)
        self._target = max((FIRST_REVISION, self._evidence.last_revision, *self._writes, *self._reads))
        self._first_reported = _earliest_shown(operations, self._target)
        self._pin(operations)

    def run(self) -> Result:
        """Replay everything and return the verdict."""
        self._replay()
        if not self.complete:
            self._widen_search()
            self._replay()
        result = self.result
        result.stats.update(
            revisions=self.store.revision,
            inferred_writes=len(self._used),
            unknown_writes=len(self._unknown),
            steps=self._steps,
        )
        if self.complete:
            self._check_stale_reads()
        elif self._failure is not None:
            failure = self._failure
            if result.undecided is None:
                result.add(failure.kind, failure.message, *failure.operations)
            else:
                result.undecided += f"; the furthest replay ended so: {failure.message}"
        result.seconds = time.monotonic() - self._began_s
        return result

    def _index_operations(self, operations: Sequence[Operation]) -> RevisionFloor:
        """Index the operations by revision, and check their order against real time."""
        ordered: list[tuple[Operation, bool]] = []
        for operation in operations:
            if operation.f not in KV_FUNCTIONS or not operation.may_have_happened:
                continue
            request = TxnOperation(operation, txn_of(operation))
            if not operation.is_ok:
                if request.txn.may_write:
                    self._unknown.append(request)
                continue
            self.result.operations += 1
            if operation.revision is None:
                self.result.add("no revision", describe(operation), operation)
                continue
            wrote = request.wrote
            if operation.revision < FIRST_REVISION + wrote:
                self.result.add("impossible revision", describe(operation), operation)
            if not operation.serializable:
                ordered.append((operation, wrote))
            if wrote:
                self._writes.setdefault(operation.revision, request)
            elif operation.f != "compact":
                self._reads.setdefault(operation.revision, []).append(request)
        return check_order(self.result, ordered)

    def _pin(self, operations: Sequence[Operation]) -> None:
        """Assign a write of unknown outcome to a revision if only it can have written an observed
        pair.
        """
        putters: dict[tuple[str, str], list[TxnOperation]] = {}
        for request in self._unknown:
            for op in (*request.txn.success, *request.txn.failure):
                if op["op"] == "put":
                    putters.setdefault((op["key"], op["value"]), []).append(request)
        for revision, pairs in self._evidence.puts.items():
            if revision in self._writes:
                continue
            for pair in pairs.values():
                candidates = putters.get((pair.key, pair.value), [])
                if len(candidates) == 1:
                    self._pinned[revision] = candidates[0]
        self._reserved = {request.operation.start for request in self._pinned.values()}
        self._failed = [
            TxnOperation(operation, txn_of(operation))
            for operation in operations
            if operation.f in KV_FUNCTIONS and operation.type == "fail"
        ]

    def _widen_search(self) -> None:
        """Discard everything that the narrow pass has guessed or concluded."""
        self._narrow = False
        self.store.rollback(FIRST_REVISION)
        self.writers.clear()
        self._used.clear()
        self._failure = self.result.undecided = None

    def _replay(self) -> None:
        if not self._reads_agree(FIRST_REVISION):
            return
        choices: list[tuple[Iterator[TxnOperation], int | None]] = []
        options = self._candidates(FIRST_REVISION + 1)
        while self.store.revision < self._target:
            revision = FIRST_REVISION + len(choices) + 1
            request = next((each for each in options if self._try_apply(each, revision)), None)
            if request is not None:
                start = request.operation.start
                guessed = None if revision in self._writes else start
                if guessed is not None:
                    self._used.add(guessed)
                self.writers[revision] = request.operation
                choices.append((options, guessed))
                options = self._candidates(revision + 1)
                continue
            if self.result.undecided is not None or not choices:
                return
            options, guessed = choices.pop()
            self.store.undo(revision - 1)
            if guessed is not None:
                self._used.discard(guessed)
        self.complete = True

    def _candidates(self, revision: int) -> Iterator[TxnOperation]:
        """Yield the writes that may have created a revision, the most likely first."""
        known = self._writes.get(revision)
        if known is not None:
            yield known
            return
        pinned = self._pinned.get(revision)
        if pinned is not None:
            if pinned.operation.start not in self._used:
                yield pinned
        else:
            yield from self._guesses(revision)
        if self._failure is None or self._failure.revision < revision:
            self._fail_unexplained(revision)

    def _guesses(self, revision: int) -> Iterator[TxnOperation]:
        tried: set[tuple[tuple[str, str | None], ...]] = set()
        for request in reversed(self._unknown):
            start = request.operation.start
            if start in self._used or start in self._reserved:
                continue
            shown = self._first_reported[revision]
            if shown is not None and start > shown.end:
                continue
            floor = self._floor.before(start)[0]  # a position in the order, with two per revision
            if floor >= 2 * revision or (self._narrow and floor < 2 * (revision - MAX_NARROW_DELAY_REVISIONS)):
                continue
            _, _, changes = self.store.apply(request.txn, revision)
            promising = bool(changes) and (not self._narrow or self._evidence.can_follow(self.store))
            self.store.undo(revision)
            effect = tuple((change.key, None if change.after is None else change.after.value) for change in changes)
            # Unknown writes that have the same effect here are interchangeable later.
            if promising and effect not in tried:
                tried.add(effect)
                yield request

    def _fail_unexplained(self, revision: int) -> None:
        seen = self._evidence.puts.get(revision, {})
        kind = "a revision nobody wrote"
        culprits: list[Operation] = []
        for request in self._failed:
            for op in (*request.txn.success, *request.txn.failure):
                pair = seen.get(op["key"])
                if op["op"] == "put" and pair is not None and pair.value == op["value"]:
                    kind = "aborted write"
                    culprits.append(request.operation)
        reporter = self._first_reported[revision]
        if reporter is not None:
            culprits.append(reporter)
        shown = truncate(list(seen.values()))
        self._fail(revision, kind, f"no request explains revision {revision}: {shown}", *culprits)

    def _try_apply(self, request: TxnOperation, revision: int) -> bool:
        """Apply a write as ``revision`` and return True, unless an observation contradicts it."""
        if self.result.undecided is not None:
            return False
        self._steps += 1
        max_steps = MAX_NARROW_STEPS if self._narrow else MAX_STEPS
        if self._steps > max_steps or (self._steps % 64 == 0 and self._deadline.has_passed()):
            self.result.undecided = f"{self._steps} steps did not decide who wrote what"
            return False
        operation = request.operation
        held, responses, changes = self.store.apply(request.txn, revision)
        if not changes:
            self._fail(revision, "wrong response", f"changes nothing: {describe(operation)}")
            return False
        if operation.is_ok and not self._response_agrees(request, held, responses, revision):
            self.store.undo(revision)
            return False
        if not operation.is_ok and not self._evidence.allows(revision, changes):
            self.store.undo(revision)
            return False
        if not self._evidence_agrees(revision, operation) or not self._reads_agree(revision):
            self.store.undo(revision)
            return False
        return True

    def _response_agrees(
        self, request: TxnOperation, held: bool, responses: Sequence[dict[str, object]], revision: int
    ) -> bool:
        operation = request.operation
        reply = operation.response
        ops = request.txn.success if held else request.txn.failure
        given = reply.get("responses", ())
        if (
            reply.get("succeeded", True) == held
            and len(given) == len(ops)
            and all(map(same_response, ops, responses, given))
        ):
            return True
        expected = truncate(responses) if reply.get("succeeded", True) == held else f"held: {held}"
        message = f"{truncate(describe(operation), 600)}; the model returns {expected}"
        around = [self.writers[each] for each in (revision, revision - 1) if each in self.writers]
        self._fail(revision, "wrong response", message, operation, *around)
        return False

    def _evidence_agrees(self, revision: int, writer: Operation) -> bool:
        for pair in self._evidence.puts.get(revision, {}).values():
            mine = self.store.get(pair.key)
            if mine != pair:
                message = f"revision {revision} was seen as {pair}, the model has {mine}"
                self._fail(revision, "wrong pair", message, writer)
                return False
        changed = {each.key for each in self.store.changes[revision]}
        for key in self._evidence.deletes.get(revision, ()):
            # A guessed request must itself have deleted the key.
            if self.store.get(key) is not None or not (writer.is_ok or key in changed):
                message = f"{key!r} was seen deleted at {revision}, but not by the model"
                self._fail(revision, "wrong pair", message, writer)
                return False
        return True

    def _reads_agree(self, revision: int) -> bool:
        """Return whether the reads at the newest revision match the model's responses."""
        for request in self._reads.get(revision, ()):
            held, responses, changes = self.store.apply(request.txn, revision + 1)
            if changes:
                self.store.undo(revision + 1)
            if not self._response_agrees(request, held, responses, revision):
                return False
        return True

    def _fail(self, revision: int, kind: str, message: str, *operations: Operation) -> None:
        """Record a failure, keeping only the one at the highest revision."""
        if self._failure is None or revision >= self._failure.revision:
            self._failure = ReplayFailure(revision, kind, message, operations)

    def _check_stale_reads(self) -> None:
        """Check that no read shows a write that was invoked after the read completed."""
        for revision, requests in self._reads.items():
            writer = self.writers.get(revision)
            for request in requests:
                if writer is not None and writer.start > request.operation.end:
                    message = f"{describe(request.operation)} shows the later {describe(writer)}"
                    self.result.add("read from the future", message, request.operation, writer)


def _earliest_shown(operations: Sequence[Operation], target: int) -> list[Operation | None]:
    """Return, for each revision, the first operation that reported it or a later revision.

    Serializable reads count too, because the writes that they show were invoked before they
    completed.
    """
    shown: list[Operation | None] = [None] * (target + 2)
    for operation in operations:
        revision = operation.revision
        if operation.f in KV_FUNCTIONS and operation.is_ok and revision is not None and revision > 0:
            at = min(revision, target)
            shown[at] = _earlier(shown[at], operation)
    for revision in range(target, -1, -1):
        shown[revision] = _earlier(shown[revision], shown[revision + 1])
    return shown


def _earlier(one: Operation | None, other: Operation | None) -> Operation | None:
    if one is None or (other is not None and other.end < one.end):
        return other
    return one


def check_store(operations: Sequence[Operation], *, time_limit_s: float = 60.0) -> Result:
    """Check all kv operations of a history together.

    The store must be empty at its first revision when the history begins, and every write must
    be in the history. Watches in the history are used as evidence.
    """
    return StoreReplay(operations, time_limit_s=time_limit_s).run()
