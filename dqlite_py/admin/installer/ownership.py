"""Decides whether this machine may take the virtual IP. This module is pure.

VRRP chooses among all servers with the same address, even those of different clusters. A server
therefore withdraws from VRRP while the holder is a stranger, and the cluster that has the address keeps it.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

QUIET_S: Final = 300.0  # much longer than a failover or a reboot of a stranger
RECHECK_S: Final = 30.0
CHECKING: Final = "it is checking which machine has the address"
_CONFLICT_PROBES: Final = 2  # a single probe may coincide with a move


class Verdict(Enum):
    """The result of checking this machine's k3s and the address's holder."""

    FREE = "free"
    OWN_CLUSTER = "own-cluster"
    UNVERIFIED = "unverified"  # nothing speaks against the holder, but its datastore did not respond
    NO_VRRP = "no-vrrp"  # the holder belongs to this cluster, but its advertisements do not arrive
    OTHER_CLUSTER = "other-cluster"
    DEVICE = "device"
    DETACHED = "detached"  # this machine's k3s does not use this machine's datastore


STRANGERS: Final = (Verdict.OTHER_CLUSTER, Verdict.DEVICE)
_OBSTACLES: Final = {
    Verdict.NO_VRRP: "another server has {address}, but its VRRP advertisements do not arrive; allow IP protocol 112 "
    "between the servers",
    Verdict.OTHER_CLUSTER: "a server of another cluster has {address} (MAC {macs}); switch off the cluster that you "
    "no longer use, or change the --virtual-ip of either one",
    Verdict.DEVICE: "a machine outside this cluster uses {address} (MAC {macs}); give it another address, or change "
    "--virtual-ip",
    Verdict.DETACHED: "its k3s does not use this datastore",
}


def judge_holder(*, advertises: bool, has_our_k3s: bool | None, has_our_datastore: bool | None) -> Verdict:
    """Return the verdict on a machine that has the address. None means that it did not respond."""
    if has_our_datastore is False:  # a cluster that was rebuilt from a backup has the same CA of k3s
        return Verdict.OTHER_CLUSTER
    if has_our_k3s is False and not has_our_datastore:  # our own servers differ while k3s's CA is replaced
        return Verdict.OTHER_CLUSTER if advertises else Verdict.DEVICE
    if advertises:
        return Verdict.OWN_CLUSTER if has_our_datastore else Verdict.UNVERIFIED
    return Verdict.NO_VRRP if has_our_k3s or has_our_datastore else Verdict.DEVICE


class Claim:
    """One machine's knowledge about the address. Cheap probes tell when an expensive check is needed."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._verdict: Verdict | None = None
        self._macs: frozenset[str] = frozenset()  # those to which the verdict applies
        self._check_s: float | None = 0.0  # when the next check is due
        self._retry_s = RECHECK_S
        self._quiet_end_s = 0.0
        self._rivals: frozenset[str] = frozenset()
        self._contested_probes = 0

    def note_stopped_k3s(self) -> None:
        """Void the verdict, because k3s may start as a server of another cluster."""
        self._verdict, self._check_s = None, 0.0

    def note_probe(self, macs: frozenset[str], now_s: float, *, is_holder: bool) -> None:
        """Record the other machines that respond for the address."""
        self._rivals = macs
        self._contested_probes = self._contested_probes + 1 if macs and is_holder else 0
        if is_holder:
            self._macs = frozenset()
        elif macs - self._macs or (macs != self._macs and self._verdict in _OBSTACLES):
            self._check_s = 0.0
        elif macs and self._verdict in STRANGERS:
            self._quiet_end_s = now_s + QUIET_S

    def needs_check(self, now_s: float) -> bool:
        """Return whether a new verdict is due. None is due while the same server of this cluster has the address."""
        return self._check_s is not None and now_s >= self._check_s

    def note_verdict(self, verdict: Verdict, macs: frozenset[str], now_s: float, *, is_holder: bool) -> None:
        """Record the result of a check, which found the machines with ``macs``."""
        if is_holder and verdict is not Verdict.DETACHED:  # if two holders yielded, the address would have none
            verdict, macs = Verdict.OWN_CLUSTER, frozenset()
        # A firewall may hide the datastore for ever, which must not cause a constant load.
        is_repeated = verdict is self._verdict is Verdict.UNVERIFIED and macs == self._macs
        self._retry_s = self._retry_s * 4 if is_repeated else RECHECK_S
        self._verdict, self._macs = verdict, macs
        self._check_s = None if verdict in (Verdict.FREE, Verdict.OWN_CLUSTER) else now_s + self._retry_s
        if verdict in STRANGERS:
            self._quiet_end_s = now_s + QUIET_S
        elif verdict is Verdict.OWN_CLUSTER:
            self._quiet_end_s = 0.0

    def obstacle(self, now_s: float) -> str:
        """Return why this machine must not take the address, or ""."""
        if self._verdict is None:
            return CHECKING
        if text := _OBSTACLES.get(self._verdict):
            return text.format(address=self._address, macs=", ".join(sorted(self._macs)))
        if now_s < self._quiet_end_s:
            return (
                f"a machine outside this cluster used {self._address} in the last {QUIET_S / 60:.0f} minutes; if it "
                "will not return, end the wait with `systemctl restart dqlite-py.virtual-ip`"
            )
        return ""

    def conflict(self) -> str:
        """Return the problem if this machine shares the address with another one, or ""."""
        if self._contested_probes < _CONFLICT_PROBES:
            return ""
        return (
            f"it shares {self._address} with another machine (MAC {', '.join(sorted(self._rivals))}); allow VRRP (IP "
            "protocol 112) if that is a server of this cluster, and otherwise give it another address"
        )
