"""The versions that one command restores."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.admin.undo.periods import ALWAYS
from dqlite_py.admin.undo.selection import Selection
from dqlite_py.backup.past.merged_history import Span
from dqlite_py.backup.past.paged_history import Keyspace, RestoreRefused
from dqlite_py.etcd.kubernetes import DEFINITIONS, ObjectKey, prefix_of
from dqlite_py.pb.kv_pb2 import KeyValue


@dataclass(frozen=True, slots=True)
class Choice:
    """Everything that one command is to restore. ``str`` describes it for the audit log."""

    parts: Sequence[tuple[Selection, Keyring]]  # each selection, with the keyspace that has its versions
    absent: Sequence[Selection]  # the selections for which there is nothing to restore
    context: Keyring  # has the dependencies
    asked: Span  # the period that the user gave
    period: Span  # the period in which every change is either undone or reported
    source_name: str
    periods: Mapping[Span, Sequence[Selection]]  # commands with these undo the same changes; empty for a state
    repetition: str = "the command"  # for advice, such as "the command with --since 5 --before 9"

    @property
    def has_roots(self) -> bool:
        """Whether the user selected a namespace or an object, and not only prefixes."""
        return any(one.kind for one, _ in self.parts)

    def names(self, key: ObjectKey) -> bool:
        """Return whether the user named exactly this object."""
        return any(one.names(key) for one, _ in self.parts)

    @property
    def selections(self) -> list[Selection]:
        """All selections."""
        return [*(one for one, _ in self.parts), *self.absent]

    def selects(self, key: bytes) -> bool:
        """Return whether any selection matches a key."""
        return any(one.matches(key) for one in self.selections)

    def plain_version(self, key: bytes) -> KeyValue | None:
        """Return the chosen version of a key that a prefix selects."""
        return next((state.keyspace.get(key) for one, state in self.parts if not one.kind and one.matches(key)), None)

    def read(self) -> Iterator[KeyValue]:
        """Yield every chosen version once."""
        versions = (version for one, keyspace in self.parts for version in one.read(keyspace))
        # Objects can share dependents. Prefixes do not overlap, and may not fit in memory.
        return iter({one.key: one for one in versions}.values()) if self.has_roots else versions

    def __str__(self) -> str:
        return ", ".join(str(one) for one, _ in self.parts)


def choose_state(keyspace: Keyspace, selections: Sequence[Selection], tokens: Sequence[str]) -> Choice:
    """Choose the selections as they are in one state."""
    state = Keyring(keyspace, tokens)
    definitions = [(one.key, one.value) for one in keyspace.scan(prefix_of(DEFINITIONS))]
    selections = [one.with_aliases(definitions) for one in selections]
    found = [one for one in selections if one.exists(state)]
    name = f"revision {keyspace.revision} of {keyspace.name}"
    return Choice([(one, state) for one in found], unserved(selections, found), state, ALWAYS, ALWAYS, name, {})


def unserved(selections: Sequence[Selection], served: Sequence[Selection]) -> list[Selection]:
    """Return the selections that had no effect. With several namespaces, an object need not be in each."""
    names = {(one.prefix, one.kind, one.name) for one in served}
    return [one for one in selections if (one.prefix, one.kind, one.name) not in names]


def missing_in_state(choice: Choice) -> RestoreRefused:
    """Return the error for the first selection that a state lacks."""
    one = choice.absent[0]
    problem = "is missing or already terminating" if one.kind else "has no keys"
    return RestoreRefused(reason=f"{one} {problem} at {choice.source_name}. Check the name, or use another source")
