"""The manual's ways to install, change, repeat and upgrade a site by hand.

Each method runs one command after another, and raises Refused at the first that fails. It can be called again.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping

import yaml

from harness.systemd.k3s import INSTALLER, invocation_id
from harness.systemd.machine import SystemdMachine
from tests.scenarios.sites import settings
from tests.scenarios.sites.plans import uses_bucket
from tests.scenarios.sites.site import Site

# The playbooks write this file too, so they take over the settings of a site that was installed by hand.
K3S_FILE = "etc/rancher/k3s/config.yaml.d/ansible.yaml"
OFFLINE_K3S = f"--k3s --k3s-installer {INSTALLER}"
_CONFIG_FILE = "/etc/dqlite-py/config.yaml"
FIRST_URL = "https://10.0.0.1:2379"


class Refused(Exception):
    """A command has exited with an error. The argument is its output."""


def flag_words(flags: Mapping[str, str]) -> str:
    return shlex.join(f"--{name}={value}" for name, value in flags.items())


class WithFlags:
    """An operator who passes flags to the first server, and lets the others inherit what they can."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.has_typo = False
        self.extra_flags: dict[str, str] = {}  # those that are no options, such as the advice of a refusal
        self.invocations: dict[str, str] = {}  # of each machine's k3s, when its last command had succeeded
        self.output = ""  # of the last command
        self.may_inherit = True
        self.installed: list[SystemdMachine] = []

    def flags(self) -> dict[str, str]:
        return self.site.flags() | self.extra_flags

    def variables(self) -> dict[str, str]:
        """Return what the operator has exported in root's shell."""
        variables = self.site.uplink.environment()
        if not uses_bucket(self.site.row):
            variables = {name: value for name, value in variables.items() if not name.startswith("AWS_")}
        return variables | ({"K3S_TOKEN": settings.K3S_TOKEN} if self.site.row["k3s-token"] == "given" else {})

    def execute(self, machine: SystemdMachine, command: str, variables: Mapping[str, str]) -> None:
        done = self.site.run(machine, command, variables)
        self.output = done.stdout
        if done.returncode:
            raise Refused(done.stdout)
        self.invocations[machine.name] = invocation_id(machine)

    def install(self, count: int = 3) -> None:
        """Create the cluster, and join the others of the first ``count`` servers."""
        site = self.site
        for machine in site.servers[len(self.installed) : count]:
            words = [site.release.install_script, self._membership(machine)]
            variables = self.variables()
            if site.has_k3s:
                self._configure_k3s(machine)
                words.append(OFFLINE_K3S)
                variables["INSTALL_K3S_SKIP_DOWNLOAD"] = "true"
            if self.installed:
                words.append(f"--token {site.servers[0].check_output('dqlite-py service token').strip()}")
            else:
                words += ["--migrate"] * (site.row["old-data"] != "no")
                words += [f"--virtual-ip {settings.VIRTUAL_IP}"] * (site.row["virtual-ip"] == "yes")
            self.execute(machine, " ".join(words), variables)
            self.installed.append(machine)

    def change(self, before: Mapping[str, str]) -> None:
        """Apply the site's current options to servers that have the flags ``before``."""
        self.change_flags(before)
        self.change_k3s()

    def change_flags(self, before: Mapping[str, str]) -> None:
        for machine in self.site.servers:
            self._change_flags(machine, before)

    def change_k3s(self) -> None:
        """Apply k3s's current settings to the installed servers."""
        for machine in self.installed if self.site.has_k3s else ():
            self._configure_k3s(machine)
            self._apply_k3s_settings(machine)

    def repeat(self) -> None:
        """Repeat the installation as a nightly job does, without any variables."""
        for machine in self.site.servers:
            self.execute(machine, f"dqlite-py service install{' --k3s' * self.site.has_k3s}", {})

    def upgrade(self) -> None:
        """Install the site's release without flags."""
        for machine in self.site.servers:
            self.site.release.select(machine)
            self.execute(machine, self.site.release.install_script, {})

    def _membership(self, machine: SystemdMachine) -> str:
        flags = self.flags()
        if not self.installed:
            return f"--cluster-init {flag_words(flags)}"
        if self.may_inherit:
            flags = {name: value for name, value in flags.items() if name in settings.OWN_FLAGS}
        return f"--server {FIRST_URL} {flag_words(flags)}"

    def _change_flags(self, machine: SystemdMachine, before: Mapping[str, str]) -> None:
        flags = self.flags()
        words = [flag_words({name: value for name, value in flags.items() if before.get(name) != value})]
        words += [f"--unset {name}" for name in before if name not in flags]
        if any(words):
            self.execute(machine, f"dqlite-py service set {' '.join(words)}", self.variables())

    def _configure_k3s(self, machine: SystemdMachine) -> None:
        values = settings.k3s_settings(self.site.row, has_typo=self.has_typo)
        if self.may_inherit and machine is not self.site.servers[0]:
            values.pop("service-node-port-range", None)
        (machine.path / K3S_FILE).parent.mkdir(exist_ok=True)
        (machine.path / K3S_FILE).write_text(yaml.safe_dump(values))

    def _apply_k3s_settings(self, machine: SystemdMachine) -> None:
        records = machine is self.site.servers[0] and self._has_changed_shared_setting()
        self.execute(machine, f"dqlite-py service install --k3s{' --record-k3s-settings' * records}", {})

    def _has_changed_shared_setting(self) -> bool:
        return (self.site.plan.first["k3s-setting"] == "shared") != (self.site.row["k3s-setting"] == "shared")


class WithConfigFile(WithFlags):
    """An operator who gives each server a complete configuration file."""

    def _membership(self, machine: SystemdMachine) -> str:
        def files(name: str) -> dict[str, str]:
            names = {"cert-file": f"{name}.crt", "key-file": f"{name}.key", "trusted-ca-file": "ca.crt"}
            return {key: f"/etc/dqlite-py/{one}" for key, one in names.items()}

        flags = self.flags()
        if self.site.row["k3s"] == "yes" and "snapshot-changes" not in flags:  # a file gets none of the defaults
            flags = {"snapshot-history": "48h"} | flags
        options = {"config-file": _CONFIG_FILE} | ({"tls-san": flags.pop("tls-san")} if "tls-san" in flags else {})
        config = {
            "name": machine.name,
            **({"cluster-init": True} if machine is self.site.servers[0] else {"server": FIRST_URL}),
            "data-dir": "/var/lib/dqlite-py/data",
            "token-file": "/etc/dqlite-py/token",
            "listen-client-urls": "https://0.0.0.0:2379",
            "listen-peer-urls": f"https://10.0.0.{machine.name[1:]}:2380",
            "client-transport-security": files("server"),
            "peer-transport-security": files("peer"),
            **{name: int(value) if value.isdecimal() else value for name, value in flags.items()},
        }
        (machine.path / _CONFIG_FILE[1:]).parent.mkdir(exist_ok=True)
        (machine.path / _CONFIG_FILE[1:]).write_text(yaml.safe_dump(config))
        return flag_words(options)

    def _change_flags(self, machine: SystemdMachine, before: Mapping[str, str]) -> None:
        unset = " --unset tls-san" * ("tls-san" in before and "tls-san" not in self.flags())  # it is not in the file
        self.execute(machine, f"dqlite-py service install {self._membership(machine)}{unset}", self.variables())
