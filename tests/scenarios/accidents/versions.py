"""The rule that every object which a command writes has the right version, whatever the command has warned of."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from tests.scenarios.accidents.application import Application
from tests.scenarios.accidents.manifests import Object
from tests.scenarios.accidents.printouts import Printout, overlap
from tests.scenarios.accidents.rules import is_back
from tests.scenarios.accidents.states import CLAIMS, State, declared


class Deletion(NamedTuple):
    label: str
    revisions: range
    version: Object


class Versions:
    """The versions that the API server has shown. ``lost`` has those that the accident has ended."""

    def __init__(self, app: Application) -> None:
        self._app = app
        self.lost: State = {}
        self.accident = range(0)
        self.saved: State = {}  # the versions in a snapshot that later edits have outdated
        self.deletions: list[Deletion] = []  # those that do not belong to the accident
        self.violations: list[str] = []
        self.is_accident_visible = True  # the history of the operator's machine begins before the accident

    @contextmanager
    def deleting(self) -> Iterator[list[Deletion]]:
        """Record the deletions of the block, and also add them to the yielded list."""
        before, first, found = self._app.state(), self._app.site.machines.revision() + 1, list[Deletion]()
        yield found
        uids = {one["metadata"]["uid"] for one in self._app.state().values()}
        revisions = range(first, self._app.site.machines.revision() + 1)
        gone = declared({label: one for label, one in before.items() if one["metadata"]["uid"] not in uids})
        found += (Deletion(label, revisions, one) for label, one in gone.items())
        self.deletions += found

    def state(self) -> State:
        return declared(self._app.state())

    def check(self, printout: Printout, before: State) -> None:
        """Check what a finished command has written. It may have been killed before it printed a line."""
        after, named = self.state(), printout.labels("restored", "replaced")
        for label, one in after.items():
            is_changed = not is_back(one, before.get(label))
            if not is_changed or (label not in named and self._is_made_by_controllers(label)):
                continue
            if printout.is_refusal or "--dry-run" in printout.command:
                self.violations.append(f"written despite a refusal or dry run: {label}")
            elif "--revision" in printout.command and label in self.saved and is_back(self.saved[label], one):
                self.lost[label] = self.saved[label]  # the operator has accepted this version
            elif not any(is_back(right, one) for right in self._right_versions(label, printout)):
                self.violations.append(f"wrong version written: {label}")

    def _is_made_by_controllers(self, label: str) -> bool:
        is_storage = label.startswith((CLAIMS, "persistentvolumes/"))
        is_default_account = label.startswith("serviceaccounts/") and label.endswith("/default")
        return self._app.name not in label or label in self._app.bundled or is_storage or is_default_account

    def _right_versions(self, label: str, printout: Printout) -> Iterator[Object]:
        """A later deletion in the command's period may return instead, except for a claim: that cannot be replaced."""
        undone = [one for one in self.deletions if one.label == label and overlap(one.revisions, *printout.periods())]
        if label in self.lost:
            yield self.lost[label]
            is_final = label.startswith(CLAIMS) and self.is_accident_visible
            undone = [one for one in undone if one.revisions.start >= self.accident.stop and not is_final]
        yield from (one.version for one in undone[-1:])
