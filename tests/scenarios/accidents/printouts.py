"""Reads the output of ``snapshot restore`` as an operator would."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterator
from itertools import pairwise
from typing import NamedTuple

from tests.scenarios.accidents.states import CLAIMS

FOREVER = 2**62


class Remedy(NamedTuple):
    """A command that brings back an object. With ``frees_claim``, the operator must first get rid of that claim."""

    label: str
    command: str
    revision: int = 0  # of the change, if the output has it
    frees_claim: bool = False


class Printout(NamedTuple):
    """One finished command. Its exit code is negative if it was killed."""

    command: str
    code: int
    output: str
    errors: str
    is_pasted: bool = False  # another command has printed this one

    @property
    def has_question(self) -> bool:
        """Whether the command has stopped at a question, or would without ``--dry-run``."""
        return "pass --yes" in self.errors

    @property
    def is_refusal(self) -> bool:
        """Whether the command says that it has written nothing."""
        return "nothing was restored" in self.errors

    def explicit_commands(self) -> list[str]:
        """Return the commands with which a refusal offers the versions of an incomplete history."""
        return re.findall(r"^ +(dqlite-py .*)", self.output.partition("\nTo accept ")[2], re.MULTILINE)

    def labels(self, *results: str) -> set[str]:
        """Return the objects whose line begins with one of these words."""
        return set(re.findall(rf"^(?:{'|'.join(results)}) +(\S+?)(?:: .*)?$", self.output, re.MULTILINE))

    def held_claims(self) -> set[str]:
        """Return the claims that cannot return while a recreated or terminating claim has their name."""
        pattern = rf"^(?:kept|keep|refused?) +({CLAIMS}/\S+): it (?:was recreated|is still terminating)"
        return set(re.findall(pattern, self.output, re.MULTILINE))

    def other_archive(self) -> str:
        """Return the name of the first machine on which the command says to run it, or ""."""
        found = re.search(r"[Rr]un the command on (\S+)", self.errors)
        return found[1] if found else ""

    def history_commands(self) -> list[str]:
        """Return the commands that list what a summary has omitted."""
        return re.findall(r"^ +(dqlite-py snapshot history .*)", self.output, re.MULTILINE)

    def periods(self) -> list[range]:
        """Return the revisions that the command has taken."""
        return [period_of(line) for line in self.output.splitlines() if line.startswith("Period: ")]

    def remedies(self) -> Iterator[Remedy]:
        """Yield a remedy for each line of the report, and then for each held claim."""
        revisions, is_abridged = list[tuple[str, int]](), False
        for line in self.output.splitlines():
            if found := re.match(r"(?:missing|differs) +(\S+?): (?:.*\(revision (\d+)\))?", line):
                revisions.append((found[1], int(found[2] or 0)))
            elif re.match(r" +and \S+ more", line):
                is_abridged = True
            elif re.match(r" +dqlite-py snapshot restore ", line):
                unlisted = _objects(line).keys() - dict(revisions).keys() if is_abridged else ()
                yield from (Remedy(label, line.strip(), revision) for label, revision in revisions)
                yield from (Remedy(label, line.strip()) for label in sorted(unlisted))
                revisions, is_abridged = [], False
        yield from (Remedy(label, self._repetition(), frees_claim=True) for label in sorted(self.held_claims()))

    def _repetition(self) -> str:
        """Return the command with the period that it has printed. Further deletions would change the default one."""
        command, periods = self.command.replace(" --dry-run", ""), self.periods()
        if not periods:
            return command
        first, stop = min(one.start for one in periods), max(one.stop for one in periods)
        versions = "".join(re.findall(r"^Period: .*( --revision \d+)", self.output, re.MULTILINE)[:1])
        return re.sub(r" --(since|before|revision) \S+", "", command) + f" --since {first} --before {stop}{versions}"


def period_of(text: str) -> range:
    """Return the revisions that the options in a text select."""
    found = re.search(r"--since (\d+) --before (\d+)", text)
    return range(int(found[1]), int(found[2])) if found else range(FOREVER)


def overlap(revisions: range, *periods: range) -> bool:
    """Return whether any of the periods has one of the revisions."""
    return any(one.start < revisions.stop and revisions.start < one.stop for one in periods)


def narrowed(command: str, wanted: Collection[str]) -> str:
    """Return a printed command without the other objects that it names, such as those deleted on purpose."""
    objects = _objects(command)
    if not objects.keys() & wanted:
        return command
    for label in objects.keys() - wanted:
        command = command.replace(f" --object {shlex.quote(objects[label])} ", " ")
    return command


def _objects(command: str) -> dict[str, str]:
    """Return the values of a command's ``--object`` options by their labels."""
    words = shlex.split(command)
    namespaces = [value for option, value in pairwise(words) if option == "--namespace"]
    objects = {}
    for value in (value for option, value in pairwise(words) if option == "--object"):
        kind, name = value.replace(".core/", "/").split("/")
        objects["/".join([kind, *namespaces[:1], name])] = value
    return objects
