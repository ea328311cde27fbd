"""Tasks on a weakened site, with checks from outside that no command interrupts it or changes what it does not name."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import NamedTuple

from harness.systemd.k3s import invocation_id
from harness.systemd.machine import SystemdMachine
from harness.systemd.networks import address_of, connect, cut_power
from tests.scenarios.sites import settings
from tests.scenarios.sites.backups import becomes_empty
from tests.scenarios.sites.checks import SETTLE_TIMEOUT_S, false_alarms, status_errors
from tests.scenarios.sites.maintenance.plans import MaintenancePlan
from tests.scenarios.sites.operators import FIRST_URL, OFFLINE_K3S, Refused, WithFlags
from tests.scenarios.sites.site import Finding, Site, call, encode

_QUORUM = 2
_K3S_SETTLE_S = 15
_K3S_FILES = "etc/rancher/k3s/config.yaml.d"


class State(NamedTuple):
    """What runs on one machine. An invocation is empty if the unit does not work."""

    member: str
    k3s: str
    flags: frozenset[str]  # of the member's process


class MaintenanceStory:
    """Performs a plan on a running site. ``step`` is the one in progress."""

    def __init__(self, plan: MaintenancePlan, site: Site) -> None:
        self.step = "install"
        self._plan, self._site = plan, site
        self._off: list[SystemdMachine] = []
        self._failing: list[SystemdMachine] = []
        self._problems: list[str] = []

    def perform(self) -> None:
        """Raise Finding with all problems."""
        try:
            WithFlags(self._site).install()
            self._weaken()
            for number, (verb, server) in enumerate(self._plan.tasks, 1):
                self.step = f"task {number} ({verb}:{server})"
                self._site.note(f"=== {self.step}")
                try:
                    self._handle(verb, self._site.servers[server - 1], number)
                except Refused as error:
                    self._report(f"a command is refused without cause: {str(error).strip()[-900:]}")
            self.step = "the repair"
            self._repair()
        except Refused as error:
            self._report(f"the installation is refused: {str(error).strip()[-900:]}")
        except Finding as finding:
            self._problems += finding.args
        if self._problems:
            raise Finding(*self._problems)

    def _report(self, text: str) -> None:
        self._problems.append(f"{text}, in {self.step}")

    def _weaken(self) -> None:
        weakness, (first, second, third) = self._plan.first["weakness"], self._site.servers
        self._off = [third] * ("machine-off" in weakness)
        failing = {"k3s-fails": [third], "two-k3s-fail": [second, third], "machine-off-and-k3s-fails": [second]}
        self._failing = failing.get(weakness, [])
        for machine in self._off:
            cut_power(machine)
        for machine in self._failing:
            typo = f"kube-scheduler-arg: [{settings.MISTYPED_FLAG}=true]\n"
            (machine.path / _K3S_FILES / "typo.yaml").write_text(typo)
            self._site.run(machine, "systemctl restart k3s")
        self._settle()
        errors = "\n".join(status_errors(self._site, first))
        for machine in (one for one in (*self._off, *self._failing) if one.name not in errors):
            self._report(f"{machine.name} is broken, but `status` on {first.name} does not name it")

    def _repair(self) -> None:
        for machine in self._off:
            self._boot(machine, "10.0.0.3")
        for machine in self._failing:
            (machine.path / _K3S_FILES / "typo.yaml").unlink()
            self._site.run(machine, "systemctl restart k3s")
        self._problems += becomes_empty(lambda: false_alarms(self._site), SETTLE_TIMEOUT_S)

    def _handle(self, verb: str, machine: SystemdMachine, number: int) -> None:
        script = self._site.release.install_script
        if verb == "set":
            self._run(machine, f"dqlite-py service set --snapshot-retention {10 + number}", {"snapshot-retention"})
        elif verb == "install-flag":
            self._run(machine, f"dqlite-py service install --max-txn-ops {200 + number}", {"max-txn-ops"})
        elif verb == "upgrade":
            self._run(machine, "dqlite-py service upgrade")
        elif machine in self._failing and verb in ("first-command", "k3s-setting"):
            return  # these commands rightly fail with k3s
        elif verb == "first-command":
            role = "--cluster-init" if machine is self._site.servers[0] else f"--server {FIRST_URL}"
            self._run(machine, f"{script} {role} {OFFLINE_K3S}")
        elif verb == "k3s-setting":
            (machine.path / _K3S_FILES / "task.yaml").write_text(f"kube-apiserver-arg: [event-ttl={number}h]\n")
            if not self._run(machine, "dqlite-py service install --k3s", stops_member=False, stops_k3s=True):
                (machine.path / _K3S_FILES / "task.yaml").unlink()
        elif verb == "reboot":
            self._reboot(machine)
        elif self._run(machine, "dqlite-py service uninstall", stops_k3s=True):
            self._site.provide_program(machine)
            self._run(machine, script)
            self._site.run(machine, "systemctl restart k3s")
            self._settle()

    def _run(
        self,
        machine: SystemdMachine,
        command: str,
        named: Collection[str] = (),
        *,
        stops_member: bool = True,
        stops_k3s: bool = False,
    ) -> bool:
        """Run a command that may stop these parts of its machine, and check its effect. Return whether it succeeded."""
        before = self._states()
        done = self._site.run(machine, command, {"INSTALL_K3S_SKIP_DOWNLOAD": "true"})
        after = self._states()
        old, new = before[machine], after[machine]
        if done.returncode:
            if "--force" not in done.stdout or not _harm(before, machine, member=stops_member, k3s=stops_k3s):
                raise Refused(done.stdout)
            if after != before:
                self._report(f"the refused `{command}` has changed {machine.name}")
            return False
        is_cut_off = not new.member  # k3s reaches the datastore through the service's proxy
        if harm := _harm(before, machine, member=new.member != old.member, k3s=new.k3s != old.k3s or is_cut_off):
            self._report(f"`{command}` on {machine.name} {harm}")
        changed = {word for word in old.flags ^ new.flags if word[2:].partition("=")[0] not in named}
        if changed and old.flags and new.flags:
            self._report(f"`{command}` on {machine.name} has changed what it does not name: {sorted(changed)}")
        if named and not (old.flags ^ new.flags) - changed:
            self._report(f"`{command}` on {machine.name} has no effect")
        if not harm:
            self._require_write(next(one for one, state in after.items() if state.member))
        return True

    def _reboot(self, machine: SystemdMachine) -> None:
        harm = _harm(self._states(), machine, member=True, k3s=True)
        done = self._site.run(machine, "dqlite-py status --ok-to-stop")
        if done.returncode and not harm:
            raise Refused(done.stdout)
        if not done.returncode and harm:
            self._report(f"`status --ok-to-stop` permits a reboot of {machine.name} that {harm}")
        elif not harm:
            address = address_of(machine)
            cut_power(machine)
            self._require_write(next(one for one in self._site.servers if one is not machine))
            self._boot(machine, address)
            self._settle()

    def _boot(self, machine: SystemdMachine, address: str) -> None:
        connect(machine, address)
        machine.boot()
        machine.wait_until_ready()

    def _settle(self) -> None:
        def stopped() -> list[str]:
            states = self._states().items()
            return [
                f"k3s on {one.name} does not start"
                for one, state in states
                if not state.k3s and one not in self._failing
            ]

        if problems := becomes_empty(stopped, SETTLE_TIMEOUT_S):
            raise Finding(*problems)
        self._require_write(self._site.servers[0])
        time.sleep(_K3S_SETTLE_S)

    def _require_write(self, machine: SystemdMachine) -> None:
        def failure() -> list[str]:
            error = call(machine, "put", {"key": encode("maintenance")}).get("error")
            return [f"{machine.name} accepts no write in {self.step}: {error}"] if error else []

        if problems := becomes_empty(failure, SETTLE_TIMEOUT_S):
            raise Finding(*problems)

    def _states(self) -> dict[SystemdMachine, State]:
        states = {}
        for machine in (one for one in self._site.servers if one not in self._off):
            show = "systemctl --quiet is-active dqlite-py && systemctl show --value dqlite-py -p"
            words = machine.run(f"cat /proc/$({show} MainPID)/cmdline").stdout.split("\0")
            member = machine.run(f"{show} InvocationID").stdout.strip()
            flags = frozenset(word for word in words if word.startswith("--") and member)
            states[machine] = State(member, "" if machine in self._failing else invocation_id(machine), flags)
        return states


def _harm(states: dict[SystemdMachine, State], machine: SystemdMachine, *, member: bool, k3s: bool) -> str:
    """Return how Kubernetes becomes unavailable if these parts of a machine stop, or ""."""
    own, others = states[machine], [state for one, state in states.items() if one is not machine]
    if member and own.member and sum(bool(state.member) for state in others) < _QUORUM:
        return "takes the quorum"
    if k3s and own.k3s and own.member and not any(state.k3s for state in others):
        return "stops the last k3s"
    return ""
