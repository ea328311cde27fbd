"""One seed: an application's past, an accident, routine work, the restore, and its verification."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from random import Random

from tests.accidents import manifests, rules
from tests.accidents.application import APPLY, Application
from tests.accidents.mistakes import ACCIDENTS, overwrite
from tests.accidents.site import Site
from tests.accidents.states import State, declared
from tests.accidents.terminal import Terminal, commands_for_missing, printed_periods
from tests.backup.archives import wait_recoverable

SOURCES = ("history", "archive", "archive", "earlier snapshot", "later snapshot")
FAULTS = ("none", "move_leader", "kill_leader", "restart_members")
SEPARATION_S = 13.0  # deletions that are more than 10 s apart belong to different default periods
CLOCK_TOLERANCE_S = 2.0


@dataclass(frozen=True)
class Plan:
    """The main choices of a seed, which the README explains."""

    accident: Callable[[Application], str]
    source: str
    period: str
    fault: str
    restore: str

    @classmethod
    def choose(cls, seed: int, random: Random) -> Plan:
        accident, source = ACCIDENTS[seed % len(ACCIDENTS)], random.choice(SOURCES)
        periods = ["revisions", "listed"]
        periods += ["times"] if source == "archive" else []
        periods += ["default"] * 2 if accident is not overwrite else []
        restore = random.choice(("once", "twice", "interrupted", "failover"))
        return cls(accident, source, random.choice(periods), random.choice(FAULTS), restore)

    def __str__(self) -> str:
        return ", ".join(f"{name}={getattr(value, '__name__', value)}" for name, value in vars(self).items())


class Scenario:
    """Call ``install`` and then ``run``. Without ``has_periods``, the operator uses only the options of 0.5.0."""

    def __init__(self, site: Site, seed: int, *, has_periods: bool) -> None:
        self._site, self._random, self._has_periods = site, Random(seed), has_periods
        self.plan, self.log = Plan.choose(seed, self._random), list[str]()
        self.app = Application(site, f"seed-{seed}-shop", self._random, self.log)
        backups = site.archive if self.plan.source == "archive" else site.folder / self.app.name / "snapshots"
        backups.mkdir(parents=True, exist_ok=True)
        self._terminal = Terminal(site, backups, self.log)
        self._deliberate: dict[str, range] = {}  # the revisions within which each object was deleted
        self._lost: State = {}
        self._selection, self._revisions, self._period_options = "", range(0), ""

    def install(self) -> None:
        """Install the application, sometimes in place of an earlier namespace of the same name."""
        if self._random.random() < 0.15:
            self.app.kubectl(APPLY, [self.app.namespace, *map(manifests.config_map, ("settings", "predecessor"))])
            self._delete_on_purpose(lambda: self.app.kubectl("delete", [self.app.namespace]))
        self.app.install()
        self.app.settle()

    def run(self) -> Iterator[str]:
        """Yield the violations of the rules. Raises AssertionError if a step fails."""
        self._work_before()
        self._have_accident()
        self._lose_history()
        self._work_after()
        if self.plan.fault != "none":
            getattr(self._site, self.plan.fault)()
        before = self.app.settle()
        yield from self._restore()
        yield from self._verify(before)
        self.app.upgrade_release()

    def _do_some(self, *actions: Callable[[], object]) -> None:
        for action in self._random.sample(actions, self._random.randint(1, len(actions))):
            action()

    def _delete_on_purpose(self, delete: Callable[[], None] | None = None) -> None:
        before, first = declared(self.app.state()), self._site.revision() + 1
        (delete or self.app.delete_obsolete)()
        deleted = before.keys() - self.app.state().keys()
        self._deliberate |= dict.fromkeys(deleted, range(first, self._site.revision() + 1))

    def _work_before(self) -> None:
        app = self.app
        self._delete_on_purpose()
        app.edit(2)
        self._do_some(
            lambda: app.edit(2), app.upgrade_release, app.recreate_settings, app.evict_pods, self._delete_on_purpose
        )
        app.settle()
        with self._site.paused_controllers():  # the snapshot has the CronJob just before its run
            app.make_cron_job_due()
            if self.plan.source == "earlier snapshot":
                self._terminal.run(self._terminal.command("save"))
        app.finish_jobs()
        if (self.plan.period, self.plan.source) == ("default", "archive") and self._random.random() < 0.5:
            time.sleep(SEPARATION_S)
            self._deliberate.clear()  # no period excuses their return

    def _have_accident(self) -> None:
        before = declared(self.app.settle())
        since, first = self._boundary(), self._site.revision() + 1
        self.log.append("The accident begins.")
        del before[self.app.delete_in_neighbour()]
        if self._random.random() < 0.5:
            self.app.evict_pods()
        self._selection = self.plan.accident(self.app)
        after = declared(self.app.settle())
        self._revisions = range(first, self._site.revision() + 1)
        self._period_options = f"--since {since} --before {self._boundary()}"
        self._lost = {label: one for label, one in before.items() if after.get(label) != one}
        self.log.append(f"The accident has ended: {self._period_options}")
        assert self._lost, "test: the accident had no effect"

    def _boundary(self) -> str:
        """Return a time or revision that separates the past from the following writes."""
        if self.plan.period != "times":
            return str(self._site.revision() + 1)
        time.sleep(CLOCK_TOLERANCE_S)
        moment = datetime.now(UTC).isoformat()
        time.sleep(CLOCK_TOLERANCE_S)
        return moment

    def _lose_history(self) -> None:
        """Compact the history, so that the planned source is needed."""
        if self.plan.source == "later snapshot":
            self._terminal.run(self._terminal.command("save"))
        middle, end = self._revisions[int(self._random.random() * len(self._revisions))], self._site.revision()
        revisions = self._random.choice(([middle], [end], [middle, end]))
        for revision in [self._revisions.start - 1] if self.plan.source == "history" else revisions:
            self.log.append(f"compaction at revision {revision}")
            self._site.compact(revision)
        if self.plan.source == "archive":
            wait_recoverable(self._site.cluster.wait_leader(), self._site.archive)

    def _work_after(self) -> None:
        if self.plan.accident is overwrite:
            self._do_some(self.app.evict_pods, self._delete_on_purpose)
            return
        before = self.app.state()
        if self._random.random() < 0.25:
            self.app.redeploy()
        if self.plan.period == "default" and self._random.random() < 0.5:
            time.sleep(SEPARATION_S)
            self._delete_on_purpose()
        self._do_some(lambda: self.app.edit(2), self.app.evict_pods, self._delete_on_purpose)
        for label in self.app.settle().keys() - before.keys():  # a recreated object must stay as it is
            self._lost.pop(label, None)

    def _restore(self) -> Iterator[str]:
        """Restore, and run the printed commands for the lost objects that are named as missing."""
        if self.plan.period == "listed" and self._has_periods:
            history = self._terminal.command(f"history -o json {self._selection} {self._period_options}")
            listing = json.loads(self._terminal.run(history) or '{"changes": [], "commands": []}')
            self._terminal.run(history.replace("-o json", "--all"))
            unlisted = self._lost.keys() - {change["object"] for change in listing["changes"]}
            yield from (f"not listed: {label}" for label in sorted(unlisted) if label.count("/") == 2)
            commands = listing["commands"]
        else:
            commands = [self._terminal.command(f"restore {self._selection} {self._restore_options()}")]
        advice = commands_for_missing("".join(map(self._run_restore, commands)))
        absent = sorted(self._lost.keys() - self.app.state().keys())
        for label in absent:
            if label not in advice:
                yield f"silently missing: {label}"
            elif self.plan.period != "default" and label.count("/") == 2:
                yield f"missing despite the period: {label}"
        for command in dict.fromkeys(command for label, command in advice.items() if label in self._lost):
            self._terminal.run(command)

    def _restore_options(self) -> str:
        if self.plan.period == "default":
            return ""
        replace = "--replace " * (self.plan.accident is overwrite)
        if self._has_periods:
            return replace + self._period_options
        if self.plan.source == "earlier snapshot":
            return replace + str(next((self._site.folder / self.app.name).glob("snapshots/*.zip")))
        return f"{replace}--revision {self._revisions.start - 1}"

    def _run_restore(self, command: str) -> str:
        disturbances = {
            "once": [None],
            "twice": [None, None],
            "interrupted": [subprocess.Popen.kill, None],
            "failover": [lambda _: self._site.kill_leader()],
        }
        for disturbance in disturbances[self.plan.restore]:
            output = self._terminal.run(command, disturbance)
        return output

    def _verify(self, before: State) -> Iterator[str]:
        output = self._terminal.output
        yield from (f"exit code: {failure}" for failure in self._terminal.failures)
        yield from rules.check_secrecy(output)
        after = self.app.settle()
        periods = printed_periods(output) if self.plan.period == "default" else []
        may_return = [
            label
            for label, revisions in self._deliberate.items()
            if any(one in period for one in revisions for period in periods)
        ]
        yield from rules.check_objects(declared(before) | self._lost, declared(after), may_return, output)
        yield from rules.check_pods(before, after, self._lost.keys() & before.keys())
        yield from rules.check_work(before, after, output)
