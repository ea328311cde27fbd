"""An operator who knows what the accident has changed, and gets it back by the printed commands alone."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator

from tests.scenarios.accidents.application import Application
from tests.scenarios.accidents.printouts import Printout, Remedy, narrowed, overlap, period_of
from tests.scenarios.accidents.rules import is_back
from tests.scenarios.accidents.states import State, declared
from tests.scenarios.accidents.terminal import Terminal

MAX_ROUNDS = 8


class Recovery:
    """``lost`` has the changed objects as they were before the accident, and ``revisions`` are the accident's."""

    def __init__(self, app: Application, terminal: Terminal, lost: State, revisions: range) -> None:
        self._app, self._terminal, self._lost, self._revisions = app, terminal, lost, revisions
        self._remedies: list[list[Remedy]] = []  # those of each command, the latest first
        self._tried: set[tuple[str, str]] = set()
        self.named: set[str] = set()
        self.freed_claims: set[str] = set()
        self.seen: list[State] = []  # the lost objects that existed in another version at some time

    def read(self, printout: Printout) -> None:
        """Take note of what a restore has named, and list what its summary has omitted."""
        remedies = list(printout.remedies())
        for command in printout.history_commands():
            for row in json.loads(self._terminal.run(f"{command} -o json").output)["changes"]:
                remedies += [Remedy(row["object"], row["command"], row["revision"])] if row["command"] else []
        self._remedies.insert(0, remedies)
        self.named |= {one.label for one in remedies} | printout.labels("kept", "refused", "skipped", "vanished")

    def restore(self, command: str, run: Callable[[str], Printout] | None = None) -> None:
        """Run a restore with ``run``, and do what its output says if it is refused or is only a dry run."""
        self.read(printout := (run or self._terminal.run)(command))
        for explicit in printout.explicit_commands() if not printout.is_pasted else ():
            self.restore(explicit, run)
        if printout.has_question:
            self.prepare()
        if printout.has_question or "--dry-run" in command:
            final = command.replace(" --dry-run", "") + " --yes" * printout.has_question
            self.read((run or self._terminal.run)(final))

    def rehearse(self, command: str) -> None:
        """Read the dry run of a restore, or of the commands that its refusal offers."""
        printout = self._terminal.run(f"{command} --dry-run")
        for one in [self._terminal.run(f"{each} --dry-run") for each in printout.explicit_commands()] or [printout]:
            self.read(one)

    def wrong(self) -> list[str]:
        """Return the lost objects that are not back, once the controllers have finished."""
        state = declared(self._app.settle())
        labels = sorted(label for label, one in self._lost.items() if not is_back(one, state.get(label)))
        self.seen.append({label: state[label] for label in labels if label in state})
        return labels

    def prepare(self) -> None:
        """Run the commands that a dry run or a refusal has printed for the lost objects."""
        self._follow(one for one in self._next_remedies(self._lost) if not one.frees_claim)

    def finish(self, wrong: list[str]) -> None:
        """Follow the output until every lost object is back, or no advice is left."""
        for _ in range(MAX_ROUNDS):
            if not (remedies := list(self._next_remedies(wrong))):
                return
            self._follow(remedies)
            wrong = self.wrong()

    def _next_remedies(self, labels: Iterable[str]) -> Iterator[Remedy]:
        """Yield the latest untried remedy for each object's change in the accident, in the printed order."""
        untried = [one for each in self._remedies for one in each if _attempt(one) not in self._tried]
        chosen = set()
        for label in labels:
            own = [one for one in untried if one.label == label]
            exact = [one for one in own if one.revision in self._revisions]
            # A change in a gap of the history has no exact revision.
            overlapping = [one for one in own if overlap(self._revisions, period_of(one.command))]
            chosen.update((exact or overlapping or [one for one in own if one.frees_claim])[:1])
        yield from (one for one in untried if one in chosen)

    def _follow(self, remedies: Iterable[Remedy]) -> None:
        for one in remedies:
            if _attempt(one) in self._tried:
                continue
            self._tried.add(_attempt(one))
            command = narrowed(one.command, self._lost)
            if one.frees_claim:
                self.freed_claims.add(one.label)
                with self._app.without_users(one.label):
                    self._app.delete(one.label)
                    self.restore(command)
            else:
                self.restore(command)


def _attempt(remedy: Remedy) -> tuple[str, str]:
    """One run of a command serves all objects of its group."""
    return remedy.command, remedy.label if remedy.frees_claim else ""
