"""The rebuild of a cluster on blank machines, from its backups outside the site."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from random import Random

from tests.scenarios.sites.operations import rules
from tests.scenarios.sites.operations.audit import Audit
from tests.scenarios.sites.operations.cluster import Cluster, Destination
from tests.scenarios.sites.operations.routine import Routine
from tests.scenarios.sites.operators import OFFLINE_K3S, Refused, flag_words
from tests.scenarios.sites.site import Finding
from tests.scenarios.sites.story import refusal_of

_DESTINATION_FLAGS = ("snapshot-dir", "snapshot-mirror")
_PRINTED_FLAG = re.compile(r"--(snapshot-[a-z-]+)[= ](?:'([^']+)'|((?:/|s3://|age1|\d)[^\s`,]*[^\s`,.]|\d))")


class Rebuilds:
    """``rebuild`` raises Refused for a refusal that the situation does not call for, and Finding."""

    def __init__(self, cluster: Cluster, audit: Audit, random: Random) -> None:
        self._cluster, self._site, self._audit, self._random = cluster, cluster.site, audit, random
        self._routine = Routine(cluster, audit, random)

    def rebuild(self, variant: str) -> None:
        """Lose or retire all servers, and follow the manual. The operator may omit the saved backup flags."""
        cluster, site, flags = self._cluster, self._site, self._cluster.flags()
        token = cluster.first.check_output("dqlite-py service token").strip()
        for machine in reversed(site.servers) if variant == "after-uninstallation" else ():
            self._routine.retire(machine)
        for machine in site.servers:
            machine.power_off()
        for machine in site.servers:
            self._routine.replace_hardware(machine)
        if variant == "no-flags":
            flags = {name: value for name, value in flags.items() if not name.startswith("snapshot-")}
        source = self._random.choice(cluster.destinations()[site.row["destination"] == "default" :])
        self._install_first(source, token, flags)
        cluster.installed[:] = [cluster.first]
        self._require_continued_backups()
        cluster.install()

    def _install_first(self, source: Destination, token: str, flags: dict[str, str]) -> None:
        """Repeat the command with what each refusal asks for, provided that the situation calls for it."""
        timelines, timeline = self._cluster.application.timelines(), self._cluster.application.timeline
        files = self._audit.files(source.store)
        lacking = {name: self._cluster.flags().get(name) for name in _DESTINATION_FLAGS if name not in flags}
        while output := refusal_of(lambda: self._attempt(source, token, flags)):
            printed = {name: quoted or bare for name, quoted, bare in _PRINTED_FLAG.findall(output)}
            is_ambiguous = "restore-timeline" not in flags and any(one.timeline not in timelines for one in files)
            if is_ambiguous and "--restore-timeline" in output:
                if f"{timeline:x}" not in output:
                    raise Finding(f"the refused rebuild does not offer the timeline {timeline:x}: {output[-900:]}")
                flags["restore-timeline"] = f"{timeline:x}"
            elif any(value and printed.get(name) == value and name not in flags for name, value in lacking.items()):
                flags.update(printed)
            else:
                raise Refused(output)

    def _attempt(self, source: Destination, token: str, flags: Mapping[str, str]) -> None:
        cluster, site, application = self._cluster, self._site, self._cluster.application
        files, began_s = self._audit.files(source.store), time.time()
        backup_s = rules.newest_state_s(files, application.timeline)
        words = [site.release.install_script, f"--cluster-init --restore {source.path} --token {token}"]
        words += [flag_words(flags), *[OFFLINE_K3S] * site.has_k3s, cluster.identity_flag("--restore-identity", files)]

        def effect() -> None:
            application.adopt(cluster.first, application.states_during(application.timeline, backup_s), began_s)
            cluster.access.return_to_backup(backup_s)
            self._audit.report(application.reused_revisions(cluster.first), f"the rebuild of cluster {cluster.label}")

        site.provide_program(cluster.first)
        variables = cluster.variables() | ({"INSTALL_K3S_SKIP_DOWNLOAD": "true"} if site.has_k3s else {})
        cluster.perform(cluster.first, " ".join(words), effect, variables)

    def _require_continued_backups(self) -> None:
        """The destinations outside the site must receive the new timeline without a further command."""
        site = self._site
        outside = [one.store for one in self._cluster.destinations()[site.row["destination"] == "default" :]]
        self._routine.await_backups(rules.AUTOMATIC, stores=outside)
