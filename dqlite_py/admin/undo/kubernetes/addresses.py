"""The pod CIDRs of restored Nodes, and the reservation of the cluster IPs and node ports of restored Services.

The API server reserves addresses only for the Services that it creates itself. It reads its reservations from the
datastore before each allocation, so it respects those that a restore writes.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_network
from itertools import chain
from typing import Final

from dqlite_py.admin.undo.kubernetes.observed import ObservedKeys
from dqlite_py.admin.undo.kubernetes.steps import Action, NotWritten, Step
from dqlite_py.etcd import kubernetes
from dqlite_py.etcd.kubernetes import ObjectKey, StoredObject, key_of, prefix_of
from dqlite_py.pb import kubernetes_pb2 as pb

Address = int | str  # a node port or a cluster IP
_MAX_BITMAP_IPV6_ADDRESSES: Final = 1 << 16
_PREFER_DUAL_STACK: Final = "PreferDualStack"


def addresses_of(service: StoredObject) -> list[Address]:
    """Return the distinct cluster IPs and node ports of a Service."""
    spec = service.read(pb.Service).spec
    ports = [*(port.node_port for port in spec.ports), spec.health_check_node_port]
    addresses: list[Address] = [spec.cluster_ip, *spec.cluster_ips, *ports]
    return [one for one in dict.fromkeys(addresses) if one and one != "None"]


def keep_cluster_ips(service: StoredObject, current: StoredObject) -> None:
    """Give a replacement the addresses of the existing Service, because they are immutable. Raises NotWritten."""
    existing = current.read(pb.Service).spec
    with service.edit(pb.Service) as edited:
        old, new = ([(ip == "None", ":" in ip) for ip in spec.cluster_ips] for spec in (edited.spec, existing))
        if edited.spec.ip_family_policy == _PREFER_DUAL_STACK and set(old) & set(new):
            edited.spec.ip_families[:] = existing.ip_families
        elif old != new:
            raise NotWritten(Action.REFUSE, "the existing Service has another type of address; delete it first")
        edited.spec.cluster_ip, edited.spec.cluster_ips[:] = existing.cluster_ip, existing.cluster_ips


class PodCidrs:
    """The pod CIDRs of the existing Nodes, and of those that one plan restores."""

    def __init__(self, cluster: ObservedKeys) -> None:
        nodes = (node for _, node in cluster.keyring.objects(prefix_of("nodes")))
        self._holders = {cidr: node.metadata.name for node in nodes for cidr in _pod_cidrs(node)}

    def assign(self, step: Step, node: StoredObject) -> None:
        """Let a Node keep its pod CIDRs, or remove them if any is taken, so that Kubernetes assigns free ones."""
        cidrs = _pod_cidrs(node)
        if not (taken := min(cidrs & self._holders.keys(), default="")):
            self._holders |= dict.fromkeys(cidrs, node.metadata.name)
            return
        with node.edit(pb.Node) as edited:
            edited.spec.ClearField("pod_cidr")
            edited.spec.ClearField("pod_cidrs")
        step.notes.append(
            f"node {self._holders[taken]} now has its pod CIDR {taken}, so Kubernetes assigns another. "
            "Reboot the restored machine, so that its pods get new addresses"
        )


def _pod_cidrs(node: StoredObject) -> set[str]:
    spec = node.read(pb.Node).spec
    return {spec.pod_cidr, *spec.pod_cidrs} - {""}


def _family(address: Address) -> type[int | IPv4Address | IPv6Address]:
    return int if isinstance(address, int) else IPv6Address if ":" in address else IPv4Address


class _Pool:
    """A range of ports or IP addresses, with the object that defines it: a bitmap or a ServiceCIDR."""

    def __init__(self, text: str, key: bytes, content: StoredObject) -> None:
        self.key, self.content = key, content
        self.is_bitmap = content.kind == "RangeAllocation"
        if "/" in text:
            network = ip_network(text, strict=False)
            self.family, first, last = _family(text), int(network[0]) + 1, int(network[-1]) - 1
            if self.family is IPv6Address:
                last = min(last + 1, first + _MAX_BITMAP_IPV6_ADDRESSES - 2) if self.is_bitmap else last + 1
        else:
            self.family, (first, last) = int, map(int, text.split("-"))
        self._numbers = range(first, last + 1)
        # Users choose fixed addresses from the low end.
        self.unvisited: Iterator[Address] = (
            number if self.family is int else str(self.family(number)) for number in reversed(self._numbers)
        )

    def __contains__(self, address: Address) -> bool:
        return _family(address) is self.family and int(self.family(address)) in self._numbers

    def is_marked(self, address: Address) -> bool:
        return bool(int.from_bytes(self.content.read(pb.RangeAllocation).bitmap) & self._bit(address))

    def mark(self, address: Address) -> None:
        with self.content.edit(pb.RangeAllocation) as allocation:
            bits = int.from_bytes(allocation.bitmap) | self._bit(address)
            allocation.bitmap = bits.to_bytes((bits.bit_length() + 7) // 8)

    def _bit(self, address: Address) -> int:
        return 1 << self._numbers.index(int(self.family(address)))


class AddressAllocator:
    """Gives Services their old addresses, or free ones if those are taken.

    Its methods raise DecodeError or ValueError for a damaged object.
    """

    def __init__(self, cluster: ObservedKeys, wanted: Iterable[Address]) -> None:
        """``wanted`` has the addresses of all Services to restore, which are not used as substitutes."""
        self._cluster = cluster
        self._wanted = set(wanted)
        self._pools = [
            _Pool(text, key, content)
            for key in (kubernetes.NODE_PORTS_KEY, *kubernetes.SERVICE_IPS_KEYS)
            if (content := cluster.parse(key)) and (text := content.read(pb.RangeAllocation).range)
        ]
        for key, content in cluster.keyring.objects(prefix_of("servicecidrs")):
            if not content.is_terminating:
                self._pools += [_Pool(text, key, content) for text in content.read(pb.ServiceCidr).spec.cidrs]
        services = cluster.keyring.objects(prefix_of("services"))
        self._holders = {one: key for key, content in services for one in addresses_of(content)}

    def assign(self, step: Step, service: StoredObject) -> None:
        """Choose the addresses of a Service and store them in it, or refuse its step."""
        self._drop_missing_family(step, service)
        chosen: dict[Address, Address] = {}
        for old in addresses_of(service):
            if self._holders.get(old) == step.key:
                continue
            name = "node port" if isinstance(old, int) else "cluster IP"
            pools = [pool.unvisited for pool in self._deciding_pools(old)]
            substitutes = (one for one in chain.from_iterable(pools) if one not in self._wanted)
            new = next(filter(self._is_free, chain([old], substitutes)), None)
            if new is None:
                reason = "no other is free" if pools else "the cluster has no range of that type"
                step.cancel(Action.REFUSE, f"{name} {old} is not available, and {reason}")
                return
            chosen[old], self._holders[new] = new, step.key
            step.notes.append(f"reserves {name} {new}" + ("" if new == old else f", because {old} is not available"))
        with service.edit(pb.Service) as edited:
            spec = edited.spec
            spec.cluster_ips[:] = [str(chosen.get(one, one)) for one in spec.cluster_ips]
            fields = [(spec, "cluster_ip"), (spec, "health_check_node_port"), *((p, "node_port") for p in spec.ports)]
            for message, field in fields:
                if getattr(message, field) in chosen:
                    setattr(message, field, chosen[getattr(message, field)])

    def reserve(self, step: Step, key: ObjectKey, service: StoredObject) -> None:
        """Add the reservations to a Service's step. Bitmaps accumulate, so call this in the order of the commits."""
        for address in addresses_of(service):
            for pool in self._pools:
                if address not in pool or self._is_reserved(pool, address):
                    continue
                if pool.is_bitmap:
                    pool.mark(address)
                    step.writes[pool.key] = pool.content.value
                else:
                    step.writes[_reservation_key(address)] = kubernetes.encode_ip_address(
                        pool.content.api_version, str(address), key, str(uuid.uuid4()), self._cluster.now_s
                    )

    def _drop_missing_family(self, step: Step, service: StoredObject) -> None:
        with service.edit(pb.Service) as edited:
            spec = edited.spec
            usable = [one for one in spec.cluster_ips if self._deciding_pools(one)]
            if spec.ip_family_policy == _PREFER_DUAL_STACK and 0 < len(usable) < len(spec.cluster_ips):
                family = "IPv6" if ":" in usable[0] else "IPv4"
                spec.cluster_ip, spec.cluster_ips[:], spec.ip_families[:] = usable[0], usable, [family]
                step.notes.append(f"the cluster has only {family}")

    def _deciding_pools(self, address: Address) -> list[_Pool]:
        """Return the pools of an address's family. An upgrade to ServiceCIDRs leaves the bitmaps of IPs behind."""
        cidrs = [] if isinstance(address, int) else [pool for pool in self._pools if not pool.is_bitmap]
        return [pool for pool in cidrs or self._pools if pool.family is _family(address)]

    def _is_free(self, address: Address) -> bool:
        reserved = [self._is_reserved(pool, address) for pool in self._deciding_pools(address) if address in pool]
        return bool(reserved) and not any(reserved) and address not in self._holders

    def _is_reserved(self, pool: _Pool, address: Address) -> bool:
        return pool.is_marked(address) if pool.is_bitmap else bool(self._cluster.get(_reservation_key(address)))


def _reservation_key(address: Address) -> bytes:
    return key_of("ipaddresses", str(address)).encode()
