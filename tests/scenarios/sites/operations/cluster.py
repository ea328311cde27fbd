"""One cluster of a story: its operator's commands, and the models of its data, credentials and retention."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple, Protocol

from harness.systemd.machine import UNITS, SystemdMachine
from tests.scenarios.sites import settings
from tests.scenarios.sites.operations.access import Access
from tests.scenarios.sites.operations.application import Application
from tests.scenarios.sites.operations.rules import Backup, Limit
from tests.scenarios.sites.operators import Refused, WithFlags
from tests.scenarios.sites.site import Site
from tests.scenarios.sites.stores import Store

_FOOTPRINT = """\
systemctl show --property InvocationID dqlite-py k3s
sha256sum /etc/dqlite-py/* /etc/systemd/system/*.service /var/lib/dqlite-py/data/identity.json
ls -d /var/lib/dqlite-py/data/before-*"""


class Destination(NamedTuple):
    """A directory or bucket as the first server's operator names it, and its files."""

    path: str
    store: Store


def footprint(machine: SystemdMachine) -> str:
    """Return a text that changes if a command restarts a unit, changes the installation, or replaces the data."""
    return machine.run(_FOOTPRINT).stdout


class Auditor(Protocol):
    """Each method takes the occasion, such as the command that has just ended."""

    def check(self, occasion: str) -> None: ...

    def report(self, problems: Iterable[str], occasion: str) -> None: ...


class Cluster(WithFlags):
    """An operator whose every command is followed by an audit, whatever its exit code."""

    def __init__(self, site: Site, label: str, audit: Auditor) -> None:
        super().__init__(site)
        self.label, self._audit, self.first = label, audit, site.servers[0]
        self.application = Application(label)
        self.access = Access(self.first, self.application, partial(self.perform, self.first))
        self.prune_limits: dict[Store, Limit] = {}  # those of a running `snapshot prune`
        # Until these times, the servers and `snapshot save` may write plaintext beside encrypted backups.
        self.automatic_plaintext_until_s = self.manual_plaintext_until_s = 0.0

    @property
    def has_key(self) -> bool:
        return self.flags().get("snapshot-recipients", "none") != "none"

    def may_be_plaintext(self, file: Backup) -> bool:
        until_s = self.manual_plaintext_until_s if file.kind == "manual" else self.automatic_plaintext_until_s
        return file.written_s < until_s

    def identity_flag(self, flag: str, files: Iterable[Backup]) -> str:
        """Return the flag for the private key if the cluster has encrypted backups, and copy the key to ``first``."""
        is_needed = any(one.is_encrypted and one.timeline in self.application.timelines() for one in files)
        return f"{flag} {self.site.provide_identity(self.first)}" if is_needed or self.has_key else ""

    def destinations(self) -> list[Destination]:
        """Return the first destination, and the mirror if there is one."""
        paths = settings.destinations(self.site.row, self.site.prefix)
        return [Destination(path, self.site.stores(path)[0]) for path in paths]

    def history_stores(self) -> list[Store]:
        """Return the stores that must have the default archive. The previous release does not always enable it."""
        row = self.site.row
        has_history = (row["k3s"], row["archive"], row["installed-by"]) == ("yes", "default", "this")
        return self.site.stores(self.destinations()[0].path) if has_history else []

    def running_servers(self) -> list[SystemdMachine]:
        return [one for one in self.site.servers if (one.path / UNITS / "dqlite-py.service").exists()]

    def limits(self, store: Store) -> list[Limit]:
        """Return the limits by which this cluster's backups in a store may be deleted now."""
        count, max_age_s = settings.retention_limits(self.site.row)
        own = Limit(count, max_age_s or math.inf, keeps_history=store in self.history_stores())
        return [own, self.prune_limits.get(store, own)]

    def execute(self, machine: SystemdMachine, command: str, variables: Mapping[str, str]) -> None:
        self.perform(machine, command, variables=variables)

    def perform(
        self,
        machine: SystemdMachine,
        command: str,
        effect: Callable[[], None] = lambda: None,
        variables: Mapping[str, str] | None = None,
    ) -> str:
        """Run a command, let ``effect`` update the models if it succeeds, and return its output. Raises Refused."""
        before = footprint(machine)
        try:
            super().execute(machine, command, variables or {})
        except Refused as refusal:
            self.check_refusal(machine, before, command, refusal)
            raise
        effect()
        self._audit.check(f"`{command}` on {machine.name} of cluster {self.label}")
        return self.output

    def check_refusal(self, machine: SystemdMachine, before: str, command: str, refusal: Refused) -> None:
        """Report a refused command that has changed the machine since its footprint was ``before``."""
        occasion = f"the refused `{command}` on {machine.name} of cluster {self.label}"
        if footprint(machine) == before:
            self._audit.check(occasion)
        else:
            self._audit.report([f"a refusal has changed the machine: {str(refusal).strip()[-600:]}"], occasion)
