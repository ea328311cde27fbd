"""The settings that all k3s servers of a cluster share. This module is pure.

k3s compares them only with embedded etcd, so the installer records them in the datastore.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Final, NamedTuple

from dqlite_py.admin.installer.k3s.configuration import K3s, is_true
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from dqlite_py.lib.system.escaping import printable

VIRTUAL_IP: Final = "virtual-ip"  # the record's only entry that is not a setting of k3s
_APPLY_COMMAND: Final = "dqlite-py service install --k3s"
RECORD_COMMAND: Final = f"{_APPLY_COMMAND} --record-k3s-settings"

_SWITCHES: Final = (
    "disable-cloud-controller",
    "disable-helm-controller",
    "disable-kube-proxy",
    "disable-network-policy",
    "embedded-registry",
    "flannel-external-ip",
    "flannel-ipv6-masq",
    "secrets-encryption",
    "supervisor-metrics",
)
_NETWORKS: Final = ("cluster-cidr", "service-cidr", "cluster-dns")
# A running cluster breaks without these. For example, k3s could no longer read its secrets.
PERMANENT: Final = (*_NETWORKS, "cluster-domain", "secrets-encryption", "secrets-encryption-provider")
_DEFAULTS: Final = {
    "cluster-cidr": "10.42.0.0/16",
    "service-cidr": "10.43.0.0/16",
    "cluster-dns": "",  # it follows from service-cidr
    "cluster-domain": "cluster.local",
    "disable": "",
    "egress-selector-mode": "agent",
    "flannel-backend": "vxlan",
    "secrets-encryption-provider": "aescbc",
    "service-node-port-range": "30000-32767",
    **dict.fromkeys(_SWITCHES, "false"),
}
_IPV6_DEFAULTS: Final = {"cluster-cidr": "fd00:42::/56", "service-cidr": "fd00:43::/112"}
_AGENT_TOKEN: Final = "agent-token"  # noqa: S105 - the record says only whether there is one
# With embedded etcd, k3s admits a server that differs in these.
_TOLERATED: Final = ("disable", "disable-kube-proxy", "service-node-port-range", _AGENT_TOKEN)
_DNS_INDEX: Final = 10


@dataclass(frozen=True, slots=True)
class K3sState:
    """The information that a datastore has about its k3s cluster."""

    bootstrap_keys: frozenset[str] = frozenset()  # empty before the first start of k3s
    record: Mapping[str, str] | None = None
    record_revision: int = field(default=0, compare=False)


class Difference(NamedTuple):
    """A setting in which a machine differs from the cluster."""

    name: str
    text: str
    is_critical: bool


def own_settings(k3s: K3s) -> dict[str, str]:
    """Return the shared settings that a configuration sets, each in one spelling."""
    found = {name: _spelled(k3s, name) for name in _DEFAULTS if k3s.origin(name)}
    has_agent_token = k3s.value(_AGENT_TOKEN) or k3s.value(f"{_AGENT_TOKEN}-file")
    return found | ({_AGENT_TOKEN: "set"} if has_agent_token else {})


def _spelled(k3s: K3s, name: str) -> str:
    if name in _SWITCHES:
        return str(is_true(k3s.value(name))).lower()
    if name == "disable":
        return ",".join(sorted({*k3s.items(name)}))
    return ",".join(k3s.items(name)) if name in _NETWORKS else k3s.value(name)


def inherited_settings(k3s: K3s, record: Mapping[str, str]) -> dict[str, str]:
    """Return the recorded settings that the operator has not set on this machine."""
    own = own_settings(k3s.without_drop_in())
    return {name: record[name] for name in _DEFAULTS if record.get(name) and name not in own}


def default_lines(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the line of config.yaml that resets each of the settings that a running cluster can give up."""
    names = (name for name, value in settings.items() if name not in PERMANENT and _DEFAULTS.get(name, value) != value)
    return {name: f"'{name}: {_DEFAULTS[name] or '[]'}'" for name in names}


def differences(k3s: K3s, record: Mapping[str, str], *, is_ipv6: bool = False) -> list[Difference]:
    """Compare a configuration with the record. A default equals the same value written out."""
    own = own_settings(k3s)
    here, there = _completed(own, is_ipv6), _completed(record, is_ipv6)
    found = []
    for name in here:
        if _comparable(name, here[name]) == _comparable(name, there[name]) or not (name in own or name in record):
            continue
        place = f"in {k3s.origin(name)}" if k3s.origin(name) else "on this machine"
        text = f"{name} is {here[name] or 'not set'} {place}, but {there[name] or 'not set'} in the cluster"
        has_other_balancer = "servicelb" in {*here[name].split(",")} ^ {*there[name].split(",")}
        found.append(Difference(name, printable(text), name not in _TOLERATED or has_other_balancer))
    return found


def drift(k3s: K3s, state: K3sState, *, is_ipv6: bool = False) -> Iterator[tuple[str, str]]:
    """Yield each way in which an installed k3s no longer fits its cluster, with the remedy."""
    if state.bootstrap_keys and bootstrap_key(k3s.next_secret()) not in state.bootstrap_keys:
        remedy = f"run `{_APPLY_COMMAND}` with the current token in K3S_TOKEN"
        yield (
            "k3s on this machine has an outdated token, and fails at its next start",
            f"correct it in {k3s.token_origin}" if k3s.configured_secret() else remedy,
        )
    if state.record is None:
        return
    own = differences(k3s.with_drop_in(inherited_settings(k3s, state.record)), state.record, is_ipv6=is_ipv6)
    for one in own:
        yield f"k3s's {one.text}", f"correct it and restart k3s, or make it the cluster's with `{RECORD_COMMAND}`"
    for one in differences(k3s, state.record, is_ipv6=is_ipv6):
        if all(one.name != other.name for other in own):
            yield f"k3s's {one.text}", f"run `{_APPLY_COMMAND}` to inherit it"
    if k3s.virtual_ip != (recorded := state.record.get(VIRTUAL_IP, "")):
        text = f"the virtual IP is {k3s.virtual_ip or 'not set'} here, but {recorded or 'not set'} in the cluster"
        keep = f", or add `--virtual-ip {k3s.virtual_ip}` to keep this machine's" if k3s.virtual_ip else ""
        yield printable(text), f"run `{_APPLY_COMMAND}` to inherit it{keep}"


def _completed(values: Mapping[str, str], is_ipv6: bool) -> dict[str, str]:
    defaults = _DEFAULTS | (_IPV6_DEFAULTS if is_ipv6 else {}) | {_AGENT_TOKEN: ""}
    complete = {name: values.get(name) or default for name, default in defaults.items()}
    if not complete["cluster-dns"]:
        with suppress(ValueError, IndexError):  # k3s reports an invalid network
            networks = (ip_network(item, strict=False) for item in complete["service-cidr"].split(","))
            complete["cluster-dns"] = ",".join(str(network[_DNS_INDEX]) for network in networks)
    return complete


def _comparable(name: str, value: str) -> object:
    if name in _NETWORKS:
        with suppress(ValueError):
            return [ip_network(item, strict=False) for item in value.split(",")]
    return value
