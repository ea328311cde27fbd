"""The checks that follow every command. They read files and send clients' requests, and trust no report."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator

from tests.scenarios.sites.operations import rules
from tests.scenarios.sites.operations.cluster import Cluster
from tests.scenarios.sites.operations.listings import Lister
from tests.scenarios.sites.operations.rules import Backup
from tests.scenarios.sites.site import Site
from tests.scenarios.sites.stores import Store


class Audit:
    """Checks ``clusters`` and all their destinations.

    Wrong data raises Finding, because no model fits such a cluster. After other ``problems``, the story goes on.
    """

    def __init__(self, site: Site) -> None:
        self._site, self._lister = site, Lister(site.lab.identity)
        self._files: dict[Store, set[Backup]] = {}
        self.clusters: list[Cluster] = []
        self.problems: dict[str, str] = {}  # each with the command after which it was first seen

    def check(self, occasion: str) -> None:
        """Check the backups, and the data and credentials on every server."""
        self.check_files(occasion)
        for cluster in self.clusters:
            for server in (servers := cluster.running_servers()):
                cluster.application.check(server)
                if cluster.first in servers:
                    self.report(
                        (f"cluster {cluster.label}: {one}" for one in cluster.access.problems(server)), occasion
                    )

    def check_files(self, occasion: str) -> None:
        """Check what each destination has lost and gained since the last call."""
        for store in dict.fromkeys(store for one in self.clusters for store in one.site.current_stores()):
            after = self.files(store)
            before, self._files[store] = self._files.get(store, after), after
            self.report(self._losses(store, before, after), occasion)
            self.report(self._leaks(store, before, after), occasion)

    def files(self, store: Store) -> set[Backup]:
        return self._lister.backups(store)

    def forget(self, stores: Iterable[Store]) -> None:
        """Stop expecting the files of a disk that is lost."""
        for store in stores:
            self._files.pop(store, None)

    def report(self, problems: Iterable[str], occasion: str) -> None:
        for problem in problems:
            if problem not in self.problems:
                self.problems[problem] = occasion
                self._site.note(f"PROBLEM: {problem}")

    def _owner(self, file: Backup) -> Cluster | None:
        return next((one for one in self.clusters if file.timeline in one.application.timelines()), None)

    def _losses(self, store: Store, before: set[Backup], after: set[Backup]) -> Iterator[str]:
        for owner in self.clusters:
            missing = rules.select(before - after, owner.application.timelines(), (*rules.SNAPSHOTS, *rules.ARCHIVES))
            lost = [
                one for one in missing if not rules.may_be_gone(one, before, after, owner.limits(store), time.time())
            ]
            if lost:
                names = ", ".join(one.name for one in lost[:3]) + f" and {len(lost) - 3} more" * (len(lost) > 3)
                yield f"cluster {owner.label} has lost backups within their retention from {store.label}: {names}"

    def _leaks(self, store: Store, before: set[Backup], after: set[Backup]) -> Iterator[str]:
        for file in sorted(after - before):
            owner = self._owner(file)
            if file.is_encrypted or (owner and owner.may_be_plaintext(file)):
                continue
            if other := rules.encrypted_before(file, after):
                self._site.note(f"{file.name} is plaintext, and {other.name} is older and encrypted")
                writer = f"cluster {owner.label}" if owner else "a new cluster"
                yield f"{writer} has written plaintext ({file.kind}) beside encrypted backups in {store.label}"
