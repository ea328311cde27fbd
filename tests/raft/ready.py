"""The ``Ready`` interface of etcd-io/raft on top of ``RawNode``, which its transcripts need."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from dqlite_py.raft import (
    Entry,
    HardState,
    LogWrite,
    Message,
    MessageKind,
    RawNode,
    RawNodeConfig,
    ReadState,
    Role,
    Snapshot,
)

LOCAL_APPEND_THREAD: Final = (1 << 64) - 1
LOCAL_APPLY_THREAD: Final = (1 << 64) - 2


class SoftState(NamedTuple):
    leader_id: int
    role: Role


@dataclass(slots=True)
class StorageMessage(Message):
    """Work for the append or the apply thread, which delivers ``responses`` afterwards."""

    responses: tuple[Message, ...] = ()

    @property
    def hard_state(self) -> HardState | None:
        return HardState(self.term, self.vote, self.commit) if self.term else None


class Ready(NamedTuple):
    """A batch of work. With asynchronous storage, ``messages`` includes the writes and the entries to apply."""

    soft_state: SoftState | None
    hard_state: HardState | None
    read_states: tuple[ReadState, ...]
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None
    committed_entries: tuple[Entry, ...]
    messages: tuple[Message, ...]
    must_sync: bool


class ReadyNode(RawNode):
    """A member whose work comes as ``Ready`` batches. With synchronous storage, call ``advance`` after each."""

    def __init__(self, config: RawNodeConfig, *, is_async: bool = True) -> None:
        super().__init__(config)
        self._is_async = is_async
        self._soft_state = SoftState(self.leader_id, self.role)
        self._hard_state = HardState(self.term, self.vote, self.commit)
        self._steps_on_advance: list[Message] = []

    def has_ready(self) -> bool:
        log = self.log
        return bool(
            self.messages
            or self.messages_after_append
            or self.read_states
            or self._hard_state != (self.term, self.vote, self.commit)
            or self._soft_state != (self.leader_id, self.role)
            or log.last >= log.offset_in_progress
            or (log.snapshot is not None and not log.snapshot_in_progress)
            or (log.applying < log.max_appliable() and not log.is_applying_paused and log.snapshot is None)
        )

    def ready(self) -> Ready:
        write, committed = self.take_write(), self.log.next_committed()
        entries, snapshot = (write.entries, write.snapshot) if write else ((), None)
        hard, soft = HardState(self.term, self.vote, self.commit), SoftState(self.leader_id, self.role)
        must_sync = bool(entries) or hard[:2] != self._hard_state[:2]
        hard_state, soft_state = (
            (hard if hard != self._hard_state else None),
            (soft if soft != self._soft_state else None),
        )
        messages, reads = self.messages, tuple(self.read_states)
        self._hard_state, self._soft_state, self.messages, self.read_states = hard, soft, [], []
        work = [self._append_work(write, hard_state)] if write or hard_state else []
        if committed:
            done = Message(MessageKind.STORAGE_APPLY_RESP, self.id, LOCAL_APPLY_THREAD, entries=committed)
            work.append(
                StorageMessage(
                    MessageKind.STORAGE_APPLY, LOCAL_APPLY_THREAD, self.id, entries=committed, responses=(done,)
                )
            )
        if self._is_async:
            messages += work
        else:
            for response in [response for each in work for response in each.responses]:
                (self._steps_on_advance if response.to == self.id else messages).append(response)
        return Ready(soft_state, hard_state, reads, entries, snapshot, committed, tuple(messages), must_sync)

    def _append_work(self, write: LogWrite | None, hard_state: HardState | None) -> StorageMessage:
        entries, snapshot, responses = (write.entries, write.snapshot, write.responses) if write else ((), None, ())
        if self.log.unstable or snapshot is not None:
            end = (self.log.last_term, self.log.last) if self.log.unstable else (0, 0)
            kind = MessageKind.STORAGE_APPEND_RESP
            responses = (*responses, Message(kind, self.id, LOCAL_APPEND_THREAD, self.term, *end, snapshot=snapshot))
        term, vote, commit = hard_state or (0, 0, 0)
        kind, to = MessageKind.STORAGE_APPEND, LOCAL_APPEND_THREAD
        return StorageMessage(
            kind, to, self.id, term, 0, 0, entries, commit, vote, snapshot, responses=tuple(responses)
        )

    def advance(self) -> None:
        """Report that the last batch is durable and applied."""
        steps, self._steps_on_advance = self._steps_on_advance, []
        for message in steps:
            self.step(message)

    def step(self, message: Message) -> None:
        if message.from_ == LOCAL_APPLY_THREAD:
            self.report_applied(message.entries)
        elif message.from_ == LOCAL_APPEND_THREAD:
            if message.index and message.term < self.term:
                self.trace("ignored a report with lower term", message=message)
            self.report_written(LogWrite(message.snapshot, (), message.term, 0, 0, (), message.index, message.log_term))
        else:
            super().step(message)
