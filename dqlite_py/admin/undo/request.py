"""The input of the undo, and the interface through which it reports."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:  # every snapshot command imports this module
    from dqlite_py.admin.remote.endpoints import ClientTlsOptions
    from dqlite_py.admin.undo.kubernetes.steps import Step
    from dqlite_py.backup.past.key_history import Sources
    from dqlite_py.backup.past.revision_times import Bound


class KeyRestoreOptions(NamedTuple):
    """The keys to restore, and how to treat them."""

    namespaces: tuple[str, ...] = ()
    objects: tuple[str, ...] = ()
    prefixes: tuple[str, ...] = ()
    since: Bound | None = None
    before: Bound | None = None
    replace: bool = False
    dry_run: bool = False
    yes: bool = False
    token_files: tuple[str, ...] = ()

    @property
    def has_period(self) -> bool:
        """Whether the user has given a period."""
        return bool(self.since or self.before)


class Request(NamedTuple):
    """One run of ``snapshot restore`` or ``snapshot history``."""

    options: KeyRestoreOptions
    sources: Sources
    endpoints: str
    tls: ClientTlsOptions
    common_words: tuple[str, ...]  # with these arguments, a suggested command uses the same server and backups

    @property
    def revision(self) -> int | None:
        """The value of ``--revision``."""
        return target.revision if (target := self.sources.backup.target) else None

    @property
    def until_unix_s(self) -> float | None:
        """The value of ``--until``."""
        return target.unix_s if (target := self.sources.backup.target) else None

    @property
    def has_target(self) -> bool:
        """Whether ``--until`` or ``--revision`` selects one state."""
        return not self.options.has_period and (self.until_unix_s is not None or bool(self.revision))


class Output(Protocol):
    """The user's side of an undo. It never gets a key's value as text."""

    def print_line(self, text: str) -> None:
        """Show a line of the result."""

    def say(self, text: str) -> None:
        """Show a warning, or a remark on the progress."""

    def confirm(self, steps: Iterable[Step]) -> bool:
        """Show the refused steps of a plan, and return whether the user wants to run it."""

    def print_results(self, commits: Iterable[list[Step]], repetition: str, left_keys: Mapping[str, int]) -> bool:
        """Show the steps of each commit as it completes, and the totals. Return whether none was refused or vanished.

        ``repetition`` names the command that finishes an interrupted restore.
        """
