"""A randomized simulation of Raft cores with network faults and crashes, driven by one seed.

After every step it checks Raft's safety properties (dissertation figure 3.2): election safety, log
matching, leader completeness and state machine safety. It also checks that no read index is stale.
"""

from __future__ import annotations

import random
import zlib
from collections import Counter

from dqlite_py.raft import (
    ConfChange,
    ConfChangeKind,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    LogWrite,
    Message,
    PeerNotFound,
    ProgressState,
    ProposalDropped,
    RawNode,
    RawNodeConfig,
    Role,
    Snapshot,
    decode_conf_change,
)
from tests.raft.simulated_member import SimulatedMember, SimulatedStorage

_MAX_IN_NETWORK = 400


class Simulation:
    """A cluster of ``members``, of which the first ``voters`` are the initial voters.

    The membership then changes at random, unless one member is a witness.
    """

    def __init__(self, seed: int, *, members: int = 5, voters: int = 3, stand_in: int = 0) -> None:
        self.random = random.Random(seed)
        self.stand_in = stand_in
        self.network: list[Message] = []
        self.partition: dict[int, int] = {}
        self.leaders: dict[int, int] = {}
        self.committed: dict[int, tuple[int, bytes]] = {1: (1, b"")}
        self.digests: dict[int, int] = {1: 0}
        self.written: dict[tuple[int, int], tuple[bytes, int]] = {}
        self.highest_commit = 1
        self.count: Counter[str] = Counter()
        self._proposed = 0
        self._settings = self._choose_settings()
        first = ConfState(tuple(range(1, voters + 1)))
        self.members: dict[int, SimulatedMember] = {}
        for member in range(1, members + 1):
            storage = SimulatedStorage()
            if member <= voters:
                storage.apply_snapshot(Snapshot(1, 1, first, b"0"))
                storage.set_hard_state(HardState(1, 0, 1))
            self._start(member, storage)
        self._actions = (
            (self._deliver, 60),
            (self._finish_write, 30),
            (self._finish_apply, 25),
            (self._tick, 25),
            (self._propose, 8),
            (self._read, 3),
            (self._drop, 3),
            (self._duplicate, 3),
            (self._compact, 2),
            (self._change_membership, 0 if stand_in else 1),
            (self._transfer, 1),
            (self._report, 1),
            (self._fit, 1),
            (self._crash, 0.5),
            (self._cut, 0.3),
            (self._heal, 0.6),
        )
        self._weights = [weight for _, weight in self._actions]

    def _choose_settings(self) -> dict[str, int]:
        return {
            "check_quorum": self.random.random() < 0.5,
            "pre_vote": self.random.random() < 0.5,
            "step_down_on_removal": self.random.random() < 0.5,
            "acknowledge_own_reads": True,
            "defer_commit_notices": self.random.random() < 0.5,
            "max_size_per_message_bytes": self.random.choice((1, 60, 1 << 20)),
            "max_probe_bytes": self.random.choice((0, 60, 1 << 20)),
            "max_inflight_messages": self.random.choice((1, 3, 256)),
            "max_applying_bytes": self.random.choice((1, 100, 1 << 20)),
        }

    def _start(self, member: int, storage: SimulatedStorage) -> None:
        storage.fresh = None
        storage.has_state = member != self.stand_in
        snapshot = storage.stored()
        config = RawNodeConfig(
            id=member,
            storage=storage,
            random=self.random,
            applied=snapshot.index,
            commit_in_vote_responses=True,  # as on a server; without it, a removal can block all elections
            is_witness=member == self.stand_in,
            **self._settings,  # type: ignore[arg-type]
        )
        self.members[member] = SimulatedMember(
            member,
            RawNode(config),
            storage,
            digest=int(snapshot.data or b"0"),
            conf_state=snapshot.conf_state,
            applied=snapshot.index,
        )

    def run(self, steps: int) -> None:
        for _ in range(steps):
            (action,) = self.random.choices([a for a, _ in self._actions], self._weights)
            action()

    def calm(self, rounds: int = 400) -> None:
        """Stop all faults and let the members converge, which checks the cluster's liveness."""
        self._heal()
        for member in self.members.values():
            member.node.adapt_to_latency(10, is_low_latency=True)
        for number in range(rounds):
            for member in self.members.values():
                member.node.tick()
                if number % 50 == 0:
                    self._report_lost_snapshots(member)
                self._work(member)
            while self.network or any(m.append_work or m.apply_work for m in self._all()):
                if self.network:
                    self._deliver_one(self.network.pop(0))
                for member in self._all():
                    self._write(member)
                    self._apply(member)

    @staticmethod
    def _report_lost_snapshots(member: SimulatedMember) -> None:
        if member.node.role is Role.LEADER:
            for other, progress in member.node.progress.items():
                if progress.state is ProgressState.SNAPSHOT:
                    member.node.report_snapshot(other, False)

    def _all(self) -> list[SimulatedMember]:
        return list(self.members.values())

    def _any(self) -> SimulatedMember:
        return self.random.choice(self._all())

    # Faults

    def _cut(self) -> None:
        self.partition = {member: self.random.randrange(2) for member in self.members}
        self.count["partitions"] += 1

    def _heal(self) -> None:
        self.partition = {}

    def _drop(self) -> None:
        if self.network:
            self.network.pop(self.random.randrange(len(self.network)))

    def _duplicate(self) -> None:
        if self.network and len(self.network) < _MAX_IN_NETWORK:
            self.network.append(self.random.choice(self.network))

    def _crash(self) -> None:
        """Crash a member, which loses a random suffix of its unfinished writes."""
        member = self._any()
        for _ in range(self.random.randrange(len(member.append_work) + 1)):
            self._store(member, member.append_work.pop(0))
        self._start(member.id, member.storage)
        self.count["crashes"] += 1

    # Work

    def _tick(self) -> None:
        member = self._any()
        member.node.tick()
        self._work(member)

    def _propose(self) -> None:
        member = self._any()
        self._proposed += 1
        datas = [b"%d.%d" % (self._proposed, n) for n in range(self.random.randrange(1, 4))]
        try:
            member.node.propose(datas)
        except ProposalDropped:
            return
        self._work(member)

    def _read(self) -> None:
        member = self._any()
        self._proposed += 1
        context = b"%d" % self._proposed
        member.reads[context] = self.highest_commit
        member.node.read_index(context)
        self._work(member)

    def _transfer(self) -> None:
        member = self._any()
        member.node.transfer_leader(self._any().id)
        self._work(member)

    def _report(self) -> None:
        member, other = self._any(), self._any().id
        if self.random.random() < 0.5:
            member.node.report_unreachable(other)
        else:
            member.node.report_snapshot(other, self.random.random() < 0.5)
        self._work(member)

    def _fit(self) -> None:
        ticks = self.random.choice((10, 15, 30))
        self._any().node.adapt_to_latency(ticks, is_low_latency=self.random.random() < 0.5)

    def _change_membership(self) -> None:
        leaders = [m for m in self._all() if m.node.role is Role.LEADER]
        if not leaders:
            return
        member = self.random.choice(leaders)
        kinds = (
            ConfChangeKind.ADD_NODE,
            ConfChangeKind.ADD_NODE,
            ConfChangeKind.ADD_LEARNER_NODE,
            ConfChangeKind.REMOVE_NODE,
        )
        steps = tuple(
            ConfChangeSingle(self.random.choice(kinds), self._any().id) for _ in range(self.random.randrange(4))
        )
        change: ConfChange | ConfChangeV2
        if len(steps) == 1 and self.random.random() < 0.5:
            change = ConfChange(steps[0].kind, steps[0].node_id)
        else:
            change = ConfChangeV2(self.random.choice(list(ConfChangeTransition)), steps)
        if not self._leaves_voters(member, steps):
            return
        try:
            member.node.propose_conf_change(change)
        except ProposalDropped:
            return
        self._work(member)

    @staticmethod
    def _leaves_voters(member: SimulatedMember, steps: tuple[ConfChangeSingle, ...]) -> bool:
        voters = set(member.node.conf_state.voters)
        changed = set(voters)
        for step in steps:
            changed.discard(step.node_id)
            if step.kind == ConfChangeKind.ADD_NODE:
                changed.add(step.node_id)
        return len(changed) >= 2

    def _compact(self) -> None:
        member = self._any()
        storage = member.storage
        if storage.stored().index < member.applied <= storage.last_index():
            storage.create_snapshot(member.applied, member.conf_state, b"%d" % member.digest)
            storage.compact(member.applied)
            self.count["compactions"] += 1

    def _deliver(self) -> None:
        if self.network:
            self._deliver_one(self.network.pop(self.random.randrange(len(self.network))))

    def _deliver_one(self, message: Message) -> None:
        sides = self.partition
        if sides and sides.get(message.from_) != sides.get(message.to):
            return
        member = self.members.get(message.to)
        if member is None:
            return
        try:
            member.node.step(message)
        except (PeerNotFound, ProposalDropped):
            return
        self._work(member)

    def _finish_write(self) -> None:
        self._write(self._any())

    def _finish_apply(self) -> None:
        self._apply(self._any())

    def _work(self, member: SimulatedMember) -> None:
        """Queue a member's work, and check what became visible."""
        node = member.node
        if (write := node.take_write()) is not None:
            member.append_work.append(write)
        while entries := node.log.next_committed():
            member.apply_work.append(entries)
        messages, reads, node.messages, node.read_states = node.messages, node.read_states, [], []
        self._send(messages)
        for read in reads:
            bound = member.reads.get(read.context, 0)
            assert read.index >= bound, f"stale read at {member.id}: {read} < {bound}"
            self.count["reads"] += 1
        if node.has_unsent_commit and self.random.random() < 0.5:
            self.network += node.take_commit_notices()
        if node.role is Role.LEADER:
            self._check_leader(member)
        self.highest_commit = max(self.highest_commit, node.commit)

    def _check_leader(self, member: SimulatedMember) -> None:
        """Check election safety, and leader completeness at the start of a term."""
        node = member.node
        known = self.leaders.setdefault(node.term, member.id)
        assert known == member.id, f"{known} and {member.id} lead term {node.term}"
        if node.term_start_index and self.count[f"checked {node.term}"] == 0:
            self.count[f"checked {node.term}"] = 1
            self.count["elections"] += 1
            log = node.log
            for index, (term, _) in self.committed.items():
                if index >= log.first_index():
                    assert log.term_or_zero(index) == term, (
                        f"leader {member.id} of term {node.term} lacks entry {term}/{index}"
                    )

    def _write(self, member: SimulatedMember) -> None:
        if not member.append_work:
            return
        write = member.append_work.pop(0)
        self._store(member, write)
        if write.snapshot is not None:
            self._restore(member, write.snapshot)
        self._send([response for response in write.responses if response.to != member.id])
        member.node.report_written(write)
        self._work(member)

    def _store(self, member: SimulatedMember, message: LogWrite) -> None:
        storage = member.storage
        snapshot = message.snapshot
        if snapshot is not None:
            storage.apply_snapshot(snapshot)
        for entry in message.entries:
            self._check_matching(message.entries, entry, storage)
        storage.append(message.entries)
        storage.set_hard_state(HardState(message.term, message.vote, message.commit))

    def _check_matching(self, entries: tuple[Entry, ...], entry: Entry, storage: SimulatedStorage) -> None:
        """Check log matching: the same term and index imply the same entry and predecessor."""
        if entry.index > entries[0].index:
            before = entries[entry.index - entries[0].index - 1].term
        elif entry.index - 1 >= storage.first_index() - 1:
            before = storage.term(entry.index - 1)
        else:
            return
        known = self.written.setdefault((entry.term, entry.index), (entry.data, before))
        assert known == (entry.data, before), f"two entries {entry.term}/{entry.index}"

    def _restore(self, member: SimulatedMember, snapshot: Snapshot) -> None:
        member.digest = int(snapshot.data or b"0")
        member.conf_state = snapshot.conf_state
        member.applied = snapshot.index
        member.storage.fresh = None
        assert self.digests[snapshot.index] == member.digest
        self.count["snapshots"] += 1

    def _apply(self, member: SimulatedMember) -> None:
        if not member.apply_work:
            return
        entries = member.apply_work.pop(0)
        for entry in entries:
            self._apply_entry(member, entry)
        member.node.report_applied(entries)
        self._work(member)

    def _apply_entry(self, member: SimulatedMember, entry: Entry) -> None:
        """Apply an entry, checking that every member applies the same one at its index."""
        if entry.index <= member.applied:
            return  # a snapshot installed meanwhile contains it
        assert entry.index == member.applied + 1, f"{member.id} skips to {entry.index}"
        value = (entry.term, entry.data)
        known = self.committed.setdefault(entry.index, value)
        assert known == value, f"{member.id} applies {value} at {entry.index}, not {known}"
        member.applied = entry.index
        member.digest = zlib.crc32(b"%d %b" % (entry.term, entry.data), member.digest)
        assert self.digests.setdefault(entry.index, member.digest) == member.digest
        self.count["applied"] += 1
        if entry.kind != EntryKind.NORMAL:
            member.conf_state = member.node.apply_conf_change(decode_conf_change(entry), entry.index)
            self.count["membership changes"] += 1
        member.storage.fresh = Snapshot(entry.index, entry.term, member.conf_state, b"%d" % member.digest)

    def _send(self, messages: list[Message]) -> None:
        self.network += messages[: max(0, _MAX_IN_NETWORK - len(self.network))]
