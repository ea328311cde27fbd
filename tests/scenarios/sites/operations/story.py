"""The installation of one or two clusters, and the events of their plan."""

from __future__ import annotations

import time
from collections.abc import Sequence
from random import Random

from tests.scenarios.sites.backups import becomes_empty
from tests.scenarios.sites.checks import SETTLE_TIMEOUT_S, false_alarms
from tests.scenarios.sites.operations import rules
from tests.scenarios.sites.operations.audit import Audit
from tests.scenarios.sites.operations.cluster import Cluster
from tests.scenarios.sites.operations.plans import Event, OperationPlan
from tests.scenarios.sites.operations.rebuilds import Rebuilds
from tests.scenarios.sites.operations.restores import QUIET_S, Restores
from tests.scenarios.sites.operations.routine import Routine
from tests.scenarios.sites.operators import Refused
from tests.scenarios.sites.site import Finding, Site


class OperationStory:
    """Performs a plan on running sites. ``step`` is the one in progress."""

    def __init__(self, plan: OperationPlan, sites: Sequence[Site]) -> None:
        self.step = "install"
        self._plan, self._site, self._random = plan, sites[0], Random(plan.seed)
        self._audit = Audit(self._site)
        self._clusters = {label: Cluster(one, label, self._audit) for label, one in zip("ab", sites, strict=False)}

    def perform(self) -> None:
        """Raise Finding with all problems, and with the reason if the story cannot reach its end."""
        reasons: Sequence[str] = ()
        try:
            self._perform()
        except Refused as error:
            reasons = [f"a command is refused without cause: {str(error).strip()[-900:]}"]
        except Finding as finding:
            reasons = finding.args
        self._audit.check_files(self.step)
        if problems := [*(f"{text}, after {occasion}" for text, occasion in self._audit.problems.items()), *reasons]:
            raise Finding(*problems)

    def _perform(self) -> None:
        for cluster in self._clusters.values():
            self._install(cluster)
        self._await_backups()
        for number, event in enumerate(self._plan.events, 1):
            self.step = f"event {number} ({event})"
            self._site.note(f"=== {self.step}")
            self._random.seed(f"{self._plan.seed} {number}")  # the timing of one event must not affect the next
            time.sleep(QUIET_S)
            for cluster in self._clusters.values():
                cluster.application.write(self._random.choice(cluster.site.servers))
            self._handle(event)
            self._audit.check(self.step)
        self.step = "the end"
        self._await_backups()
        self._audit.check(self.step)
        for cluster in self._clusters.values():
            for store in cluster.history_stores():
                if not rules.select(self._audit.files(store), cluster.application.timelines(), ["history"]):
                    self._audit.report([f"cluster {cluster.label} has no archive in {store.label}"], self.step)
            self._audit.report(becomes_empty(lambda one=cluster: false_alarms(one.site), SETTLE_TIMEOUT_S), self.step)

    def _routine(self, cluster: Cluster) -> Routine:
        return Routine(cluster, self._audit, self._random)

    def _install(self, cluster: Cluster) -> None:
        """The checks begin when the release under test runs."""
        site = cluster.site
        cluster.install()
        cluster.application.start(cluster.first)
        cluster.access.start()
        if site.row["installed-by"] != "this":
            site.release = site.lab.releases["this"]
            cluster.upgrade()
        self._audit.clusters.append(cluster)
        self._audit.check(f"the installation of cluster {cluster.label}")
        self._routine(cluster).settle_recipients()
        self._routine(cluster).await_backups(rules.AUTOMATIC)

    def _handle(self, event: Event) -> None:
        cluster = self._clusters[event.cluster]
        routine, restores = self._routine(cluster), Restores(cluster, self._audit, self._random)
        actions = {
            "save": routine.save,
            "prune": routine.prune,
            "revoke": routine.revoke,
            "encryption": routine.encryption,
            "uninstall": routine.uninstall,
            "rollback": restores.rollback,
            "restore-database": restores.restore_database,
            "rebuild": Rebuilds(cluster, self._audit, self._random).rebuild,
        }
        actions[event.verb](event.variant)
        routine.await_backups(rules.AUTOMATIC)

    def _await_backups(self) -> None:
        now_s = time.time()
        for cluster in self._clusters.values():
            self._routine(cluster).await_backups(["schedule"], now_s)
