"""One seed: an application's past, an accident, routine work, the restore, and its verification."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from enum import StrEnum
from random import Random

from tests.scenarios.accidents import manifests, rules
from tests.scenarios.accidents.application import APPLY, Application
from tests.scenarios.accidents.machines import HOUR_S, archive_of
from tests.scenarios.accidents.mistakes import delete_claim_in_use, overwrite
from tests.scenarios.accidents.plans import Plan
from tests.scenarios.accidents.printouts import Printout, overlap
from tests.scenarios.accidents.recovery import Recovery
from tests.scenarios.accidents.site import Site
from tests.scenarios.accidents.states import CLAIMS, State, declared, namespace_of, terminating
from tests.scenarios.accidents.terminal import Terminal
from tests.scenarios.accidents.versions import Versions

SEPARATION_S = 13.0  # deletions that are more than 10 s apart belong to different default periods
CLOCK_TOLERANCE_S = 2.0
CLOCK_ERRORS_S = (-720 * HOUR_S, -2 * HOUR_S, 2 * HOUR_S, 720 * HOUR_S)


class Hazard(StrEnum):
    """The complications that a run counts. A seed has one only if it really occurred."""

    OTHER_NAMESPACE = "a controller deleted objects in another namespace"
    RECREATION = "a controller recreated a lost object with other data"
    SECOND_DELETION = "a lost object was deleted again"
    TERMINATING_CLAIM = "a claim stayed terminating"
    SERVER_OFF = "the operator's server was off"
    SERVER_LATE = "the operator's server joined late"
    UNREACHABLE = "the only complete archive was unreachable"
    OUTDATED_SNAPSHOT = "the only snapshot had an outdated version"
    GAP = "a restore was refused because of a gap"
    QUESTION = "a restore stopped at a question"
    WRONG_CLOCK = "the operator's server had a wrong clock"
    WRONG_DATE = "all servers booted with a wrong date"


class Scenario:
    """Call ``install`` and then ``run``."""

    def __init__(self, site: Site, seed: int) -> None:
        self._site, self._machines, self._random = site, site.machines, Random(seed)
        self.plan, self.log, self.hazards = Plan.choose(seed, self._random), list[str](), set[Hazard]()
        self.app = Application(site, f"seed-{seed}-shop", self.plan.bundle, self._random, self.log)
        self._server = self._random.choice(site.cluster.members)  # the operator works on its machine
        self._others = [one for one in site.cluster.members if one is not self._server]
        snapshots = site.folder / self.app.name / "snapshots"
        snapshots.mkdir(parents=True)
        backups = archive_of(self._server) if self.plan.source == "archive" else snapshots
        self.versions = Versions(self.app)
        self._terminal = Terminal(site, self._server, backups, self.versions, self.log)
        self._deliberate: dict[str, range] = {}  # the revisions within which each object was deleted
        self._lost = self.versions.lost
        self.is_installed = False
        self._has_new_work = False  # the operator has recreated lost objects, and wants to keep them
        self._selection, self._revisions, self._period_options, self._bystander = "", range(0), "", ""

    def install(self) -> None:
        """Install the application, sometimes in place of an earlier namespace of the same name."""
        if self._random.random() < 0.15:
            self.app.kubectl(APPLY, [self.app.namespace, *map(manifests.config_map, ("settings", "predecessor"))])
            self._delete_on_purpose(lambda: self.app.kubectl("delete", [self.app.namespace]))
        self.app.install()
        self.app.settle()
        self.is_installed = True

    def run(self) -> Iterator[str]:
        """Yield the violations of the rules. Raises AssertionError if a step fails."""
        with ExitStack() as faults:
            if self.plan.clock == "one wrong":
                faults.enter_context(self._machines.wrong_clocks([self._server], self._random.choice(CLOCK_ERRORS_S)))
                self.hazards.add(Hazard.WRONG_CLOCK)
            self._have_past()
            if self.plan.fault != "none":
                getattr(self._machines, self.plan.fault)()
            if self.plan.source.endswith("snapshot"):
                faults.enter_context(self._machines.without_archives())
            with ExitStack() as stopped:
                self._work_after(stopped)
                before = self.app.settle()
                if terminating(before):
                    self.hazards.add(Hazard.TERMINATING_CLAIM)
                recovery = Recovery(self.app, self._terminal, self._lost, self._revisions)
                yield from self._restore(recovery)
            yield from self._follow_output(recovery)
            yield from self._verify(before, recovery)
        self.app.upgrade_release()

    def _have_past(self) -> None:
        """Work, have the accident, and let so much time pass that the planned source is needed."""
        with ExitStack() as outage:
            if self.plan.server == "off":
                outage.enter_context(self._machines.switched_off(self._server))
                self.app.edit(99)  # the server's versions are outdated
                self.hazards.add(Hazard.SERVER_OFF)
            self._work_before()
            self._have_accident()
            self._lose_history()
        if self.plan.server == "late":
            self._machines.replace(self._server)
            self.versions.is_accident_visible = False
            self.hazards.add(Hazard.SERVER_LATE)
        if self.plan.server == "off" and self.plan.worse_history:
            self._machines.replace(self._others[0])
        if self.plan.clock == "wrong date":
            self._machines.boot_with_wrong_date(self._random.choice((-30, 30)))
            self.hazards.add(Hazard.WRONG_DATE)

    def _do_some(self, *actions: Callable[[], object]) -> None:
        for action in self._random.sample(actions, self._random.randint(1, len(actions))):
            action()

    def _delete_on_purpose(self, delete: Callable[[], None] | None = None) -> None:
        with self.versions.deleting() as deletions:
            (delete or self.app.delete_obsolete)()
        self._deliberate |= {one.label: one.revisions for one in deletions}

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
        if self.plan.source == "earlier snapshot" and self.plan.worse_history:
            saved, edited = self.versions.state(), app.edit_data()
            self.versions.saved = {label: saved[label] for label in edited}
        app.finish_jobs()
        if (self.plan.period, self.plan.source) == ("default", "archive") and self._random.random() < 0.5:
            time.sleep(SEPARATION_S)
            self._deliberate.clear()  # no period excuses their return

    def _have_accident(self) -> None:
        before = declared(self.app.settle())
        since, first = self._boundary(), self._machines.revision() + 1
        self.log.append("The accident begins.")
        self._bystander = self.app.delete_in_neighbour()
        del before[self._bystander]
        if self._random.random() < 0.5:
            self.app.evict_pods()
        self._selection = self.plan.accident(self.app)
        after = declared(self.app.settle())
        self._revisions = range(first, self._machines.revision() + 1)
        self._period_options = f"--since {since} --before {self._boundary()}"
        self._lost.update((label, one) for label, one in before.items() if after.get(label) != one)
        self.versions.accident = self._revisions
        if self.versions.saved.keys() & self._lost.keys():
            self.hazards.add(Hazard.OUTDATED_SNAPSHOT)
        self.log.append(f"The accident has ended: {self._period_options}")
        assert self._lost, "test: the accident had no effect"
        if self.app.bundled & self._lost.keys() - self._selected():
            self.hazards.add(Hazard.OTHER_NAMESPACE)

    def _boundary(self) -> str:
        """Return a time or revision that separates the past from the following writes."""
        if self.plan.period != "times":
            return str(self._machines.revision() + 1)
        time.sleep(CLOCK_TOLERANCE_S)
        moment = datetime.now(UTC).isoformat()
        time.sleep(CLOCK_TOLERANCE_S)
        return moment

    def _lose_history(self) -> None:
        """Compact the history, so that the planned source is needed."""
        if self.plan.source == "later snapshot":
            self._terminal.run(self._terminal.command("save"))
        middle, end = self._revisions[int(self._random.random() * len(self._revisions))], self._machines.revision()
        revisions = self._random.choice(([middle], [end], [middle, end]))
        revisions = [self._revisions.start - 1] if self.plan.source == "history" else revisions
        self.log.append(f"compactions at revisions {revisions}")
        if self.plan.source == "archive":
            self._machines.archive(*revisions)
        else:
            for revision in revisions:
                self._machines.compact(revision)

    def _work_after(self, stopped: ExitStack) -> None:
        """Continue to work. The controllers that the operator stops stay in ``stopped`` until the restore."""
        if self.plan.accident is overwrite:
            self._do_some(self.app.evict_pods, self._delete_on_purpose)
            return
        before = self.app.state()
        if self.plan.redeploy:
            self.app.redeploy()
        if self.plan.deletions == 2:
            self._delete_again(stopped)
        if self.plan.period == "default" and self._random.random() < 0.5:
            time.sleep(SEPARATION_S)
            self._delete_on_purpose()
        self._do_some(lambda: self.app.edit(2), self.app.evict_pods, self._delete_on_purpose)
        for label in self.app.settle().keys() - before.keys() - self.app.bundled:  # the operator's work must stay
            self._has_new_work |= self._lost.pop(label, None) is not None

    def _delete_again(self, stopped: ExitStack) -> None:
        """Delete objects that have taken the place of lost ones, whether a controller or the operator created them."""
        app = self.app
        if self.plan.accident is delete_claim_in_use:
            app.restart_database()  # the claim vanishes, and the StatefulSet creates an empty one
            app.kubectl("delete pvc/data-database-0 --wait=false")
            if self._random.random() < 0.5:
                with self.versions.deleting():
                    app.restart_database()
            self.hazards |= {Hazard.RECREATION, Hazard.SECOND_DELETION}
        for label, one in app.makeshifts().items():
            if label in self._lost:
                app.create_namespace()
                app.kubectl(APPLY, [one])
                with self.versions.deleting():
                    app.delete(label)
                self.hazards.add(Hazard.SECOND_DELETION)
        if recreated := sorted(app.bundled & self._lost.keys() & app.settle().keys()):
            if self._random.random() < 0.5:
                stopped.enter_context(self._site.controller.stopped())
            for label in recreated:
                with self.versions.deleting():
                    app.delete(label)
            self.hazards |= {Hazard.RECREATION, Hazard.SECOND_DELETION}

    def _restore(self, recovery: Recovery) -> Iterator[str]:
        """Run the operator's own commands, on another machine if the output says so."""
        if self.plan.server == "off" and self.plan.worse_history:
            with self._machines.unreachable(self._others[1]):
                self._try_with_incomplete_history()
            self.hazards.add(Hazard.UNREACHABLE)
        if self.plan.server != "healthy":
            self._try_with_incomplete_history()
            # A listed command may lie within this machine's history, so that only the listing names another machine.
            if name := next(filter(None, map(Printout.other_archive, reversed(self._terminal.printouts))), ""):
                self._terminal.move_to(name)
        commands = self._own_commands()
        if self.plan.period == "listed":
            yield from rules.check_listing(self._selected(), self._terminal.printouts[-2])
        for command in commands if self.plan.dry_run else ():
            recovery.rehearse(command)
        recovery.prepare()
        for command in commands:
            recovery.restore(command, self._run_restore)

    def _try_with_incomplete_history(self) -> None:
        """The operator accepts no older version while another machine may have the right one."""
        for command in self._own_commands():
            if "--revision" not in command:
                self._terminal.run(command)

    def _own_commands(self) -> list[str]:
        if self.plan.period != "listed":
            return [self._terminal.command(f"restore {self._selection} {self._restore_options()}".strip())]
        history = self._terminal.command(f"history -o json {self._selection} {self._period_options}")
        listing = self._terminal.run(history)
        self._terminal.run(history.replace("-o json", "--all"))
        commands = json.loads(listing.output or '{"commands": []}')["commands"]
        return [one for one in commands if not (self._has_new_work and "--replace" in one)]

    def _selected(self) -> list[str]:
        """Return the lost objects of the namespace that the operator selects."""
        namespace = self._selection.split()[1] if self._selection.startswith("--namespace") else self.app.name
        return [label for label in self._lost if namespace_of(label) == namespace]

    def _follow_output(self, recovery: Recovery) -> Iterator[str]:
        """Check that the output names whatever is not back, and follow its advice."""
        wrong = recovery.wrong()
        for label in wrong:
            is_absent = label not in recovery.seen[-1]
            if label not in recovery.named:
                yield f"silently {'missing' if is_absent else 'different'}: {label}"
            elif is_absent and self.plan.period != "default" and label in self._selected():
                yield f"missing despite the period: {label}"
        if self.plan.period in ("revisions", "times") and self._bystander not in recovery.named:
            yield f"other deletion not named: {self._bystander}"
        recovery.finish(wrong)
        seen = (pair for state in recovery.seen for pair in state.items())
        if any(
            (label in self.app.bundled or label.startswith(CLAIMS)) and not one["terminating"] for label, one in seen
        ):
            self.hazards.add(Hazard.RECREATION)

    def _restore_options(self) -> str:
        if self.plan.period == "default":
            return ""
        return "--replace " * (self.plan.accident is overwrite) + self._period_options

    def _run_restore(self, command: str) -> Printout:
        disturbances = {
            "once": [None],
            "twice": [None, None],
            "interrupted": [subprocess.Popen.kill, None],
            "failover": [lambda _: self._machines.kill_leader()],
        }
        for disturbance in disturbances[self.plan.restore]:
            if (printout := self._terminal.run(command, disturbance)).is_refusal or "--dry-run" in command:
                break
        return printout

    def _verify(self, before: State, recovery: Recovery) -> Iterator[str]:
        output, printouts = self._terminal.output, self._terminal.printouts
        may_refer = self.plan.server != "healthy"
        has_gap = may_refer or self.plan.source.endswith("snapshot")
        yield from rules.check_exit_codes(printouts, may_refer=may_refer, has_gap=has_gap)
        self.hazards |= {Hazard.GAP for one in printouts if one.explicit_commands()}
        self.hazards |= {Hazard.QUESTION for one in printouts if one.has_question and one.is_refusal}
        yield from rules.check_secrecy(output)
        after = self.app.settle()
        periods = [period for one in printouts for period in one.periods() if self.plan.period == "default"]
        may_return = [label for label, revisions in self._deliberate.items() if overlap(revisions, *periods)]
        yield from rules.check_objects(declared(before) | self._lost, declared(after), may_return, output)
        restarted = self._lost.keys() & before.keys()
        if self.app.database_claim in recovery.freed_claims:
            restarted.add(f"statefulsets/{self.app.name}/database")
        yield from rules.check_pods(before, after, restarted)
        yield from rules.check_work(before, after, output)
