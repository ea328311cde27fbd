"""Checks a site after a command has exited with 0, and compares the result with that of ``status``."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from random import Random

from harness.systemd.k3s import invocation_id
from harness.systemd.machine import SystemdMachine
from tests.scenarios.sites import backups, effects, k3s
from tests.scenarios.sites.backups import Observer, becomes_empty
from tests.scenarios.sites.operators import WithFlags
from tests.scenarios.sites.site import Finding, Site, call, encode, read_key

K3S_WATCH_S = 30
SETTLE_TIMEOUT_S = 90
_BALLAST_BYTES = 1 << 20
_BALLAST_KEYS = 3  # a snapshot then occupies a slow uplink for 13 s


def status_errors(site: Site, machine: SystemdMachine) -> list[str]:
    """Return the problems with which ``status`` fails on a machine; nothing if it exits with 0."""
    done = site.run(machine, "dqlite-py status --cluster >/dev/null")
    lines = [line for line in done.stdout.splitlines() if not line.startswith("dqlite-py: note:")]
    return [] if done.returncode == 0 else lines or [f"exit code {done.returncode}"]


def false_alarms(site: Site) -> list[str]:
    """Return what ``status`` reports about a site that works."""
    return [
        f"{machine.name}: the site works, but `status` fails: {line}"
        for machine in site.servers
        for line in status_errors(site, machine)
    ]


def restarts_of_k3s(site: Site, invocations: Mapping[str, str]) -> list[str]:
    """Return the servers whose k3s is not the one that was ready when their last command exited."""
    servers = site.servers if site.has_k3s else []
    wrong = [one for one in servers if not invocations[one.name] or invocation_id(one) != invocations[one.name]]
    return [f"{one.name}: k3s has not kept running after the command exited with 0" for one in wrong]


class Checker:
    """Writes to a site as its applications would, and checks it from outside."""

    def __init__(self, site: Site, operator: WithFlags) -> None:
        self._site, self._operator = site, operator
        self._keys: dict[str, bytes] = {}
        self._random = Random(site.plan.seed)

    def write_first_data(self) -> None:
        """Fill a new cluster. Kubernetes must also be able to read and update the object of a migration."""
        site = self._site
        if site.row["old-data"] != "no":
            value = k3s.old_value(site.row["old-data"])
            if read_key(site.servers[-1], k3s.OLD_KEY) != value:
                raise Finding(f"the migration has lost {k3s.OLD_KEY}")
            self._put(k3s.OLD_KEY, value.upper())
        for number in range(1 if site.row["uplink"] == "fast" else _BALLAST_KEYS):
            self._put(f"/site/ballast/{number}", os.urandom(_BALLAST_BYTES))

    def check(self) -> None:
        """Raise Finding unless all four checks hold, and ``status`` exits with 0."""
        site, observer = self._site, Observer(self._site)
        watched_s = time.monotonic() + K3S_WATCH_S * site.has_k3s
        written_s = self._put("/site/before-snapshot", os.urandom(8))
        problems = becomes_empty(self._wrong_settings, SETTLE_TIMEOUT_S)
        problems += observer.await_snapshots(written_s) or self._wrong_backups(observer)
        problems += observer.wrong_files()
        time.sleep(max(0, watched_s - time.monotonic()))
        problems += restarts_of_k3s(site, self._operator.invocations)
        if not problems:
            problems = becomes_empty(lambda: false_alarms(site), SETTLE_TIMEOUT_S)
        elif errors := [line for machine in site.servers for line in status_errors(site, machine)]:
            problems.append(f"`status` says: {errors[0]}")
        else:
            problems.append("`status` exits with 0 all the same")
        if problems:
            raise Finding(*problems)

    def _wrong_settings(self) -> list[str]:
        flags = self._operator.flags()
        return [text for machine in self._site.servers for text in effects.wrong_settings(self._site, machine, flags)]

    def _wrong_backups(self, observer: Observer) -> list[str]:
        site, problems = self._site, []
        if site.row["archive"] == "changes":
            problems += observer.await_changes(self._put("/site/after-snapshot", os.urandom(8)))
        problems += observer.wrong_retention()
        copies = {store: backups.copy_of(store) for store in observer.stores}
        problems += [text for store, files in copies.items() for text in observer.wrong_encryption(files, store)]
        store = self._random.choice(observer.stores[-2:])  # the mirror, or one copy of the first destination
        return problems + backups.wrong_restore(site, store, copies[store], self._keys)

    def _put(self, key: str, value: bytes) -> float:
        """Write a key that each later backup must have, and return the time of the response."""

        def errors() -> list[str]:
            response = call(self._site.servers[-1], "put", {"key": encode(key), "value": encode(value)})
            return [f"the cluster refuses a write of {key}: {response['error']}"] if "error" in response else []

        if refusal := becomes_empty(errors, SETTLE_TIMEOUT_S):
            raise Finding(*refusal)
        self._keys[key] = value
        return time.time()
