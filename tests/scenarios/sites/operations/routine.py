"""The operator's routine work on one cluster, as the manual describes it."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable
from random import Random

from harness.systemd.machine import SystemdMachine
from tests.scenarios.sites.backups import ARRIVAL_TIMEOUT_S, becomes_empty
from tests.scenarios.sites.checks import status_errors
from tests.scenarios.sites.operations import rules
from tests.scenarios.sites.operations.audit import Audit
from tests.scenarios.sites.operations.cluster import Cluster
from tests.scenarios.sites.operations.rules import Limit
from tests.scenarios.sites.operators import Refused
from tests.scenarios.sites.site import Finding
from tests.scenarios.sites.stores import Store
from tests.scenarios.sites.story import refusal_of

_RECIPIENTS = "snapshot-recipients"
_AGES_S = (120, 720 * 3600)
_STATUS_INTERVAL_S = 8


class Routine:
    """Each public method raises Refused for a refusal that the situation does not call for, and Finding."""

    def __init__(self, cluster: Cluster, audit: Audit, random: Random) -> None:
        self._cluster, self._site, self._audit, self._random = cluster, cluster.site, audit, random

    def save(self, variant: str) -> None:
        cluster = self._cluster
        path, store = cluster.destinations()[-(variant == "mirror")]
        for _ in range(self._random.randint(1, 3)):
            before = self._audit.files(store)
            self._save(self._random.choice(self._site.servers[: 1 + 2 * self._is_shared(path)]), path, store)
            if not rules.select(self._audit.files(store) - before, [cluster.application.timeline], ["manual"]):
                raise Finding(f"`snapshot save` has exited with 0, but {store.label} has no new snapshot")

    def prune(self, variant: str) -> None:
        cluster = self._cluster
        path, store = self._random.choice(cluster.destinations())
        count = math.inf if variant == "age" else self._random.randint(1, 3)
        age_s = math.inf if variant == "count" else self._random.choice(_AGES_S)
        words = [f"--retention {count}"] * (count < math.inf) + [f"--max-age {age_s}s"] * (age_s < math.inf)
        self._audit.check_files("the time before `snapshot prune`")
        cluster.prune_limits[store] = Limit(count, age_s, is_prune=True)
        cluster.perform(cluster.first, f"dqlite-py snapshot prune --dir {path} {' '.join(words)}")
        cluster.prune_limits.clear()

    def revoke(self, variant: str) -> None:
        self._cluster.access.revoke(variant)

    def encryption(self, _: str) -> None:
        """Turn encryption on if it is off, or else off."""
        self._set_recipients("none" if self._cluster.has_key else self._site.lab.recipient)
        self.await_backups(rules.AUTOMATIC, time.time())

    def uninstall(self, variant: str) -> None:
        """Replace the last server with new hardware, or remove and resume a service."""
        cluster, site = self._cluster, self._site
        if variant == "server" and len(site.servers) > 1:
            last = cluster.installed.pop()
            self.retire(last)
            self.replace_hardware(last)
            cluster.install()
            return
        machine = self._random.choice(site.servers)
        if site.has_k3s:
            machine.check_output("systemctl stop k3s")
        cluster.perform(machine, "dqlite-py service uninstall")
        site.provide_program(machine)
        cluster.perform(machine, f"{site.release.install_script}{' --k3s' * site.has_k3s}")

    def retire(self, machine: SystemdMachine) -> None:
        """Remove k3s, and then the member with its data."""
        if self._site.has_k3s:
            machine.check_output("systemctl disable --now k3s")
        self._cluster.perform(machine, "dqlite-py service uninstall --data")

    def replace_hardware(self, machine: SystemdMachine) -> None:
        site = self._site
        site.note(f"{machine.name} is replaced by a blank machine")
        machine.lose_disk()
        self._audit.forget(one for one in site.current_stores() if one.label.startswith(f"{site.label(machine)}:"))
        site.prepare(machine)
        site.mount_share(machine)

    def settle_recipients(self) -> None:
        """If a new cluster must not begin plaintext, wait until ``status`` asks for recipients, and choose them."""
        cluster = self._cluster

        def silence() -> list[str]:
            time.sleep(_STATUS_INTERVAL_S)
            self._audit.check_files(f"a wait for `status` of cluster {cluster.label}")
            is_asked = any(f"--{_RECIPIENTS}" in line for line in status_errors(self._site, cluster.first))
            return [] if is_asked else [f"cluster {cluster.label} has no key, but `status` does not ask for one"]

        if self._lacks_recipients(self._site.current_stores()):
            self._audit.report(becomes_empty(silence, ARRIVAL_TIMEOUT_S), "its installation beside encrypted backups")
            self._set_recipients(self._random.choice([self._site.lab.recipient, "none"]))
        elif not cluster.has_key:  # a neighbour that encrypts later does not stop these backups
            cluster.automatic_plaintext_until_s = math.inf

    def await_backups(self, kinds: Collection[str], after_s: float = 0, stores: Collection[Store] = ()) -> None:
        """Report each of ``stores``, by default all, that receives no such snapshot from the present timeline."""
        cluster, stores = self._cluster, stores or self._site.current_stores()
        occasion = f"a wait of {ARRIVAL_TIMEOUT_S} s"

        def problems() -> list[str]:
            self._audit.check_files(f"a wait for the snapshots of cluster {cluster.label}")
            timeline = cluster.application.timeline
            found = {one: rules.select(self._audit.files(one), [timeline], kinds) for one in stores}
            late = [store for store, files in found.items() if not files or files[-1].until_s < after_s]
            return [f"no snapshot of cluster {cluster.label} ({timeline:x}) has reached {one.label}" for one in late]

        self._audit.report(becomes_empty(problems, ARRIVAL_TIMEOUT_S), occasion)

    def _is_shared(self, path: str) -> bool:
        return len(self._site.stores(path)) == 1

    def _lacks_recipients(self, stores: Iterable[Store]) -> bool:
        """Return whether the operator has not chosen recipients, although a store has encrypted backups."""
        files = (one for store in stores for one in self._audit.files(store))
        return _RECIPIENTS not in self._cluster.flags() and any(one.is_encrypted for one in files)

    def _save(self, machine: SystemdMachine, path: str, store: Store) -> None:
        cluster, command = self._cluster, f"dqlite-py snapshot save --dir {path}"
        if not (output := refusal_of(lambda: cluster.execute(machine, command, {}))):
            return
        is_beside_encrypted = any(one.is_encrypted for one in self._audit.files(store))
        if cluster.has_key or not is_beside_encrypted or "--recipient" not in output:
            raise Refused(output)
        recipient = self._random.choice([self._site.lab.recipient, "none"])
        permitted_until_s = cluster.manual_plaintext_until_s
        cluster.manual_plaintext_until_s = math.inf if recipient == "none" else permitted_until_s
        cluster.perform(machine, f"{command} --recipient {recipient}")
        cluster.manual_plaintext_until_s = permitted_until_s

    def _set_recipients(self, value: str) -> None:
        cluster, before = self._cluster, self._cluster.flags()
        cluster.extra_flags[_RECIPIENTS] = value
        if not cluster.has_key:
            cluster.automatic_plaintext_until_s = cluster.manual_plaintext_until_s = math.inf
        cluster.change_flags(before)
        if cluster.has_key:
            cluster.automatic_plaintext_until_s = min(cluster.automatic_plaintext_until_s, time.time())
            cluster.manual_plaintext_until_s = 0
