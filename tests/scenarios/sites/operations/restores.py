"""Rollbacks of a running cluster, and restores of its SQL database."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, datetime
from itertools import pairwise
from random import Random
from typing import NamedTuple

from tests.scenarios.sites.backups import becomes_empty
from tests.scenarios.sites.operations import rules
from tests.scenarios.sites.operations.application import DATABASE, State
from tests.scenarios.sites.operations.audit import Audit
from tests.scenarios.sites.operations.cluster import Cluster, footprint
from tests.scenarios.sites.operators import FIRST_URL, Refused
from tests.scenarios.sites.site import Finding
from tests.scenarios.sites.story import refusal_of

QUIET_S = 2 * rules.CLOCK_TOLERANCE_S + 0.5  # a time in the middle of such a pause selects exactly one state
_ARCHIVE_TIMEOUT_S = 420  # the default archive has an interval of five minutes
_REACTION_S = 15  # from the last write, which was a mistake, to the operator's command
_MISTAKE_DEPTH = 6  # the operator takes the last snapshot before one of so many latest changes
_OUTPUT = "mnt/restore.out"


class Target(NamedTuple):
    """The source of a restore, and the states that it may produce."""

    words: str
    states: Sequence[State]
    is_available: Callable[[], bool]  # whether the cluster's own backups have it now
    pending_s: float = 0  # a time that the archive has yet to cover
    advice: Callable[[], str] = str  # what a refusal must name


Restore = Callable[[str, Sequence[State]], None]


class Restores:
    """Each public method raises Refused for a refusal that the situation does not call for, and Finding."""

    def __init__(self, cluster: Cluster, audit: Audit, random: Random) -> None:
        self._cluster, self._audit, self._random = cluster, audit, random
        self._application = cluster.application
        self._path, self._store = cluster.destinations()[0]

    def rollback(self, variant: str) -> None:
        self._restore(self._roll_back, variant)

    def restore_database(self, variant: str) -> None:
        self._restore(self._replace_database, variant)

    def _restore(self, restore: Restore, variant: str) -> None:
        """After a right refusal, the operator waits for the archive, or takes a snapshot of the cluster's own."""
        target = self._target(variant)
        if self._succeeds(restore, target):
            return
        if target.pending_s:
            self._await_archive(target.pending_s)
            if self._succeeds(restore, target):
                return
        if not any(self._succeeds(restore, self._target("own-snapshot")) for _ in range(3)):
            raise Finding("each snapshot has expired before its restore")

    def _succeeds(self, restore: Restore, target: Target) -> bool:
        was_available = target.is_available()
        words = f"{target.words} {self._cluster.identity_flag('--identity', self._files())}".strip()
        output = refusal_of(lambda: restore(words, target.states))
        if output and was_available and target.is_available():
            raise Refused(output)
        if output and (advice := target.advice()) not in output:
            raise Finding(f"the refusal of {target.words} does not name {advice}: {output[-600:]}")
        return not output

    def _files(self) -> set[rules.Backup]:
        return self._audit.files(self._store)

    def _target(self, variant: str) -> Target:
        """An operator whose cluster has no archive, or no such time in it, takes a snapshot instead."""
        application, files = self._application, self._files()
        if variant == "newest-state":
            states = application.states_during(application.timeline, rules.newest_state_s(files, application.timeline))
            return Target(self._path, states, lambda: True)
        pauses = [pair for pair in pairwise(application.states) if pair[1].began_s - pair[0].ended_s >= QUIET_S]
        moments = [(one, (one.ended_s + following.began_s) / 2) for one, following in pauses]
        if variant == "recent-time" and rules.select(files, [application.timeline], rules.ARCHIVES):
            time.sleep(_REACTION_S)
            return self._time(*moments[-1])
        archived = [(one, unix_s) for one, unix_s in moments if rules.is_recoverable(files, one.timeline, unix_s)]
        if variant == "earlier-time" and archived:
            return self._time(*self._random.choice(archived))
        started_s = max(one.application.states[0].ended_s for one in self._audit.clusters)
        snapshots = [one for one in files if one.kind in rules.SNAPSHOTS and one.until_s > started_s]
        if variant == "last-listed-snapshot":  # it may be the neighbour's
            return self._snapshot(max(snapshots, key=lambda one: one.until_s))
        own = rules.select(snapshots, application.timelines(), rules.SNAPSHOTS)
        mistake = self._random.choice(application.states[-_MISTAKE_DEPTH:])
        return self._snapshot([own[0], *(one for one in own if one.until_s < mistake.began_s)][-1])

    def _time(self, state: State, unix_s: float) -> Target:
        words = f"--until {datetime.fromtimestamp(unix_s, UTC).isoformat(timespec='milliseconds')}"
        pending_s = unix_s if state.timeline == self._application.timeline else 0
        return Target(words, [state], lambda: rules.is_recoverable(self._files(), state.timeline, unix_s), pending_s)

    def _snapshot(self, file: rules.Backup) -> Target:
        if file.timeline not in self._application.timelines():
            # The neighbour's retention may delete the file during the command.
            return Target(file.name, [], lambda: False, advice=lambda: "--timeline" * (file in self._files()))
        states = self._application.states_during(file.timeline, file.until_s, file.until_s)
        return Target(file.name, states, lambda: file in self._files())

    def _await_archive(self, unix_s: float) -> None:
        def problems() -> list[str]:
            self._audit.check_files("a wait for the archive")
            archive = rules.select(self._files(), [self._application.timeline], rules.ARCHIVES)
            is_covered = any(one.until_s >= unix_s for one in archive)
            return [] if is_covered else [f"no changes have reached {self._store.label} in {_ARCHIVE_TIMEOUT_S} s"]

        if late := becomes_empty(problems, _ARCHIVE_TIMEOUT_S):
            raise Finding(*late)

    def _replace_database(self, words: str, states: Sequence[State]) -> None:
        cluster, began_s, present = self._cluster, time.time(), self._application.states[-1]
        candidates = [present._replace(rows=one.rows) for one in states]
        source = f"{self._path} {words}" if words.startswith("--until") else words
        command = f"dqlite-py snapshot restore {source} --database {DATABASE}"
        cluster.perform(cluster.first, command, lambda: self._application.adopt(cluster.first, candidates, began_s))

    def _roll_back(self, words: str, states: Sequence[State]) -> None:
        cluster, began_s = self._cluster, time.time()
        command, before = f"dqlite-py service restore {words}", footprint(cluster.first)
        try:
            self._restore_and_rejoin(command)
        except Refused as refusal:
            cluster.check_refusal(cluster.first, before, command, refusal)
            raise
        occasion = f"`{command}` in cluster {cluster.label}"
        self._application.adopt(cluster.first, states, began_s)
        self._audit.report(self._application.reused_revisions(cluster.first), occasion)
        self._audit.check(occasion)

    def _restore_and_rejoin(self, command: str) -> None:
        """The commands wait for each other. The operator rejoins the other servers when the first asks for it."""
        site, (first, *others) = self._cluster.site, self._cluster.site.servers
        output, rejoin = first.path / _OUTPUT, f"dqlite-py service rejoin --server {FIRST_URL}"
        output.write_text("")
        with ThreadPoolExecutor(len(site.servers)) as terminals:
            restore = terminals.submit(site.run, first, f"{command} >/{_OUTPUT} 2>&1; s=$?; cat /{_OUTPUT}; exit $s")
            while wait([restore], timeout=1).not_done and rejoin not in output.read_text():
                pass
            rejoins = [] if restore.done() else [terminals.submit(site.run, one, rejoin) for one in others]
        for done in (one.result() for one in (restore, *rejoins)):
            if done.returncode:
                raise Refused(done.stdout)
