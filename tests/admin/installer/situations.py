"""Builds the installer's facts for described machines, without reading a real one."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from dqlite_py.admin.installer.arguments import parse_install
from dqlite_py.admin.installer.checks import check
from dqlite_py.admin.installer.choices import Choices
from dqlite_py.admin.installer.facts import Cluster, Command, Contact, Facts, Host, K3sFacts, Service
from dqlite_py.admin.installer.k3s.configuration import K3s, K3sSetting, Rank
from dqlite_py.admin.installer.k3s.shared_settings import K3sState
from dqlite_py.admin.installer.k3s_checks import check_fit
from dqlite_py.admin.installer.k3s_choices import K3sChoices
from dqlite_py.admin.installer.layout import Layout, Program
from dqlite_py.admin.installer.plan import completion, plan
from dqlite_py.admin.installer.settings import Settings, revised
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from dqlite_py.lib.system.interfaces import Address, Interface, Network, Route

CONFIG = "/etc/rancher/k3s/config.yaml"
TOKEN = "the-token-of-the-datastore-with-enough-characters"
JOIN = f"--server=https://10.0.0.1:2379 --token={TOKEN}"
CLUSTER_ID = 7
_LAN, _WAN = Interface("eth0", (Address("10.0.0.2"),)), Interface("wan0", (Address("198.51.100.7"),))
NETWORKS = {
    "plain": Network((_LAN,), (Route("eth0"),)),
    "uplink": Network((_LAN, _WAN), (Route("wan0"),)),
    "air gap": Network((_LAN, Interface("dummy0", (Address("203.0.113.254", 31),), "dummy")), (Route("dummy0"),)),
    "ambiguous": Network((_LAN, _WAN)),
    "down": Network((Interface("eth0"),)),
}


def k3s_with(config: Mapping[str, str] | None = None, saved_token: str = "", **fields) -> K3s:
    """Return an installed k3s with this config.yaml, and this K3S_TOKEN in its unit."""
    settings = [K3sSetting(name, tuple(value.split("\n")), CONFIG) for name, value in (config or {}).items()]
    settings += [K3sSetting("token", (saved_token,), "K3S_TOKEN", Rank.VARIABLE)] * bool(saved_token)
    return K3s("/usr/local/bin/k3s", Path(f"{CONFIG}.d/dqlite-py.yaml"), settings, **fields)


def running_cluster(secret: str, record: Mapping[str, str] | None) -> Cluster:
    state = K3sState(frozenset([bootstrap_key(secret)]), record)
    return Cluster(Contact.RESPONDED, id=CLUSTER_ID, member_addresses=("10.0.0.1",), k3s=state)


def member(words: str, **fields) -> Service:
    """Return a service with data, which was installed with these flags."""
    saved = parse_install(words.split(), {}).flags
    return replace(Service(saved, cluster_id=CLUSTER_ID, token=TOKEN, first_token=TOKEN, has_token_file=True), **fields)


@dataclass
class Decision:
    choices: Choices
    k3s: K3sChoices | None
    steps: list[str]
    is_join: bool


@dataclass
class Situation:
    """A command on the machine n2."""

    words: str
    command: Command = Command.INSTALL
    network: str = "plain"
    installed_address: str = ""
    service: Service = field(default_factory=Service)
    k3s: K3s = field(default_factory=k3s_with)
    cluster: Cluster = field(default_factory=Cluster)
    environment: Mapping[str, str] = field(default_factory=dict)
    keepalived: str = "/usr/sbin/keepalived"

    def facts(self) -> Facts:
        request = parse_install(self.words.split(), {})
        is_new = self.command is Command.INSTALL and not self.service.has_data
        saved = request.applied_to(self.service.saved, is_new=is_new)
        bare = Settings(Layout(), saved, saved, {}, signs_certificates=True, host_name="n2")
        settings = revised(bare, saved, saved.value("address") or self.installed_address)
        host = Host(NETWORKS[self.network], self.environment, keepalived=self.keepalived)
        k3s = K3sFacts(self.k3s, must_install=not self.k3s.program) if request.k3s or self.service.has_k3s else None
        return Facts(
            self.command, request, Program(Path("/opt/dqlite-py")), settings, host, self.service, k3s, self.cluster
        )

    def decide(self) -> Decision:
        """Run the checks and compute the plan. Raises StartRefused."""
        facts = self.facts()
        choices = check(facts)
        k3s, planned = check_fit(facts, choices.settings) if facts.sets_up_k3s else None, plan(facts, choices)
        steps = [*planned.prerequisites, *planned.preparation, *planned.activation, *completion(facts, choices, k3s)]
        return Decision(choices, k3s, [step.description for step in steps], planned.is_join)
