"""One finding of the cluster diagnosis: a problem, its remedy and its severity."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum


class Severity(IntEnum):
    """How serious a finding is. Lower values are more serious."""

    OUTAGE = 0  # the cluster has no leader, or more than one
    CRITICAL = 1  # some writes are refused, a member is down, or backups fail
    WARNING = 2


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem of the cluster, and what the operator can do about it.

    Both texts start in lower case. ``problem`` never starts with a member's name, so it can be
    capitalized. Only ``remedy`` has markup: backticks around commands.
    """

    problem: str
    remedy: str = ""
    severity: Severity = Severity.WARNING
    is_transient: bool = False  # it may resolve itself, like an election, a join or lag
    is_about_other_member: bool = False  # the queried servers and their cluster still work
    is_advisory: bool = False  # it never affects the exit code of `status`
    needs_quorum: bool = False  # the remedy is a write
    is_about_keyspace_quota: bool = False  # a client with a login adds the largest consumer

    @property
    def text(self) -> str:
        """The problem and the remedy as one line."""
        return f"{self.problem}. {capitalize(self.remedy)}" if self.remedy else self.problem


def by_severity(findings: Iterable[Finding]) -> list[Finding]:
    """Return the findings with the most serious first. Findings of equal severity keep their order."""
    return sorted(findings, key=lambda finding: finding.severity)


def capitalize(text: str) -> str:
    """Return ``text`` with its first letter in upper case, and the rest unchanged."""
    return text[:1].upper() + text[1:]


def without_markup(text: str) -> str:
    """Escape a name or a server's text for use in a remedy, where backticks mark commands."""
    return text.replace("`", r"\x60")
