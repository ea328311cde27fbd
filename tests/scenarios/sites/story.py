"""The life of one site: its installation, upgrade, change and repetition, and a fault.

A command may fail only where a function here expects that.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection

from harness.systemd.k3s import invocation_id
from tests.scenarios.sites import faults, k3s, settings
from tests.scenarios.sites.checks import K3S_WATCH_S, Checker, restarts_of_k3s
from tests.scenarios.sites.operators import Refused, WithConfigFile, WithFlags
from tests.scenarios.sites.playbooks import WithAnsible
from tests.scenarios.sites.site import Finding, Site

STEPS = ("install", "change", "repeat", "fault")
_OPERATORS = {"flags": WithFlags, "config-file": WithConfigFile, "ansible": WithAnsible}
# The flag that the refusal of a migration must name, and a value that is enough.
_REMEDIES = {"large-object": ("max-request-bytes", str(4 << 20))}


def refusal_of(action: Callable[[], None]) -> str:
    """Return the output with which an action is refused; "" if it succeeds."""
    try:
        action()
    except Refused as error:
        if "Traceback (most recent call last)" in str(error):
            raise
        return str(error)
    return ""


class Story:
    """Performs the steps on a running site. ``step`` is the one in progress."""

    def __init__(self, site: Site) -> None:
        self.step = STEPS[0]
        self._site = site
        self._operator = _OPERATORS[site.row["method"]](site)
        self._checker = Checker(site, self._operator)

    def perform(self, steps: Collection[str]) -> None:
        """Install the site, and perform the others of ``steps``. Raises Finding."""
        actions = (self._install, self._change, self._repeat, self._fault)
        for self.step, action in zip(STEPS, actions, strict=True):
            if self.step in (STEPS[0], *steps):
                self._site.note(f"=== {self.step}")
                try:
                    action()
                except Refused as error:
                    raise Finding(f"a command is refused without cause: {str(error).strip()[-900:]}") from None

    def _install(self) -> None:
        site, operator = self._site, self._operator
        if site.row["old-data"] != "no":
            k3s.start_on_old_data(site.servers[0], site.row["old-data"])
        if site.row["old-data"] in _REMEDIES:
            self._migrate_above_limit()
        if site.row["mistake"] == "typo-at-first" and operator.installed:  # the migration is complete
            self._mistype(operator.change_k3s)
            operator.change_k3s()
        elif site.row["mistake"] == "typo-at-first":
            self._mistype(operator.install)
        if site.row["mistake"] == "share-not-mounted":
            self._join_without_share()
        operator.install()
        self._checker.write_first_data()
        if site.row["installed-by"] != "this":
            self._upgrade()
        self._checker.check()

    def _migrate_above_limit(self) -> None:
        """The installer may raise the limit by itself. Otherwise it names the flag, and k3s keeps its old data."""
        first, (flag, value) = self._site.servers[0], _REMEDIES[self._site.row["old-data"]]
        if not (output := refusal_of(lambda: self._operator.install(1))):
            return
        if f"--{flag}" not in output or k3s.OLD_KEY not in output:
            raise Finding(f"the refused migration does not name --{flag} and the object: {output[-600:]}")
        if not invocation_id(first) or "kine" not in k3s.api_server_flags(first)["etcd-servers"]:
            raise Finding("k3s does not run on its old data after the refused migration")
        self._operator.extra_flags[flag] = value

    def _mistype(self, action: Callable[[], None]) -> None:
        """The command must fail at the first server and name the flag, and the other servers must be unharmed."""
        site, operator = self._site, self._operator
        others = {one.name: invocation_id(one) for one in site.servers[1:]}
        operator.has_typo = True
        output = refusal_of(action)
        operator.has_typo = False
        if not output:
            time.sleep(K3S_WATCH_S)
            raise Finding(*restarts_of_k3s(site, operator.invocations) or ["k3s's mistyped setting is not in effect"])
        if settings.MISTYPED_FLAG not in output:
            raise Finding(f"the failed command does not name k3s's error: {output[-600:]}")
        if harmed := [one.name for one in site.servers[1:] if invocation_id(one) != others[one.name]]:
            raise Finding(f"k3s fails on the first server, and was then also started on {harmed[0]}")
        if site.run(site.servers[0], "systemctl is-active k3s").stdout.startswith("activ"):
            faults.require_reported_crashes(site, site.servers[0])

    def _join_without_share(self) -> None:
        """The join may be refused, or proceed with a warning. The operator then mounts the share and sets the flags."""
        site, operator, last = self._site, self._operator, self._site.servers[-1]
        operator.install(len(site.servers) - 1)
        last.check_output(f"umount {settings.MOUNT_POINT}")
        output = refusal_of(operator.install)
        warnings = [line for line in operator.output.splitlines() if "warning" in line.lower()]
        if settings.MOUNT_POINT not in (output or "".join(warnings)):
            raise Finding(f"{last.name} lacks the share, but the command does not say so: {operator.output[-600:]}")
        site.mount_share(last)
        if not output:
            operator.change({})

    def _upgrade(self) -> None:
        site, operator = self._site, self._operator
        self.step = f"upgrade from {site.row['installed-by']}"
        site.release = site.lab.releases["this"]
        operator.upgrade()

    def _change(self) -> None:
        site, operator = self._site, self._operator
        if site.row["mistake"] == "typo-later":
            self._mistype(operator.change_k3s)
        before = operator.flags()
        if (site.row["encryption"], site.plan.changed["encryption"]) == ("yes", "no"):
            operator.extra_flags["snapshot-recipients"] = "none"
        site.row = site.plan.changed
        operator.change(before)
        self._checker.check()

    def _repeat(self) -> None:
        """An upgrade leaves k3s running, so only the repetition after a change is certain to restart nothing."""
        site = self._site
        show = "systemctl show --property InvocationID dqlite-py dqlite-py.proxy k3s"
        before = [machine.run(show).stdout for machine in site.servers]
        self._operator.repeat()
        if site.row is site.plan.changed and before != [machine.run(show).stdout for machine in site.servers]:
            raise Finding("an unchanged repetition has restarted a unit")
        self._checker.check()

    def _fault(self) -> None:
        name, operator = self._site.row["fault"], self._operator
        if name.startswith("backups-"):  # the next snapshot would end the fault
            before = operator.flags()
            operator.extra_flags["snapshot-schedule"] = "@yearly"
            operator.change(before)
        if name != "no":
            faults.FAULTS[name](self._site)
