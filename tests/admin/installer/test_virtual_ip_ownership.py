"""The ownership of the virtual IP among two clusters with one CA of k3s, on a model of VRRP with virtual time."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from dqlite_py.admin.installer.ownership import QUIET_S, Claim, Verdict, judge_holder

ADDRESS = "10.0.0.50"
SETTLE_S = 45


@dataclass(eq=False)
class Server:
    """A machine with the supervisor's claim."""

    mac: str
    cluster: str
    runs_k3s: bool = False
    is_detached: bool = False
    claim: Claim = field(default_factory=lambda: Claim(ADDRESS))
    pending: tuple[int, Verdict, frozenset[str]] | None = None  # a check, and the time at which its result arrives


class Site:
    """One link. VRRP gives a free address to any server that has not withdrawn."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.servers = [Server(f"{name}{one}", name) for name in "ab" for one in range(rng.randint(1, 3))]
        self.holder: Server | None = None
        self.has_device = False
        self.now_s = self.checks = 0

    def run(self, duration_s: int) -> set[Server]:
        """Advance the time, and return the servers that had the address meanwhile."""
        seen = set()
        for _ in range(duration_s):
            self.now_s += 1
            for number, server in enumerate(self.servers):
                self._supervise(server, probes=(self.now_s + number) % 5 == 0)
            eligible = [one for one in self.servers if not one.claim.obstacle(self.now_s)]
            if self.holder not in eligible:
                self.holder = self.rng.choice(eligible) if eligible and not self.holder else None
            seen.add(self.holder)
        return set(filter(None, seen))

    def _supervise(self, server: Server, *, probes: bool) -> None:
        is_holder = server is self.holder
        other = None if is_holder else self.holder
        macs = frozenset(["device"] * self.has_device + ([other.mac] if other else []))
        if not server.runs_k3s:
            server.pending = None
            server.claim.note_stopped_k3s()
        elif not server.pending and server.claim.needs_check(self.now_s):
            self.checks += 1
            server.pending = self.now_s + self.rng.randint(1, 4), self._verdict(server, other), macs
        elif server.pending and server.pending[0] == self.now_s:
            server.claim.note_verdict(*server.pending[1:], self.now_s, is_holder=is_holder)
            server.pending = None
        if probes:
            server.claim.note_probe(macs, self.now_s, is_holder=is_holder)

    def _verdict(self, server: Server, other: Server | None) -> Verdict:
        if server.is_detached:
            return Verdict.DETACHED
        if other:
            return judge_holder(advertises=True, has_our_k3s=True, has_our_datastore=other.cluster == server.cluster)
        silent = judge_holder(advertises=False, has_our_k3s=None, has_our_datastore=None)
        return silent if self.has_device else Verdict.FREE


def disturb(site: Site, server: Server) -> set[Server]:
    """Restart or reinstall k3s, or reboot the machine. Return the holders until the site has settled."""
    server.runs_k3s = False
    seen = site.run(site.rng.choice([1, 3, 20, 200]))
    if site.rng.random() < 0.3:
        server.claim = Claim(ADDRESS)
    server.runs_k3s, server.is_detached = True, not server.mac.endswith("0") and site.rng.random() < 0.3
    later = site.run(SETTLE_S)
    assert not any(one.is_detached for one in later)
    return seen | later


@pytest.mark.parametrize("seed", range(20))
def test_the_address_stays_with_its_cluster_until_that_has_gone(seed: int) -> None:
    site = Site(rng := random.Random(seed))
    for _ in range(5):
        for server in rng.sample(site.servers, len(site.servers)):
            server.runs_k3s = True
            site.run(rng.randrange(4))
        site.run(SETTLE_S)
        assert site.holder
        owner = site.holder.cluster
        for _ in range(12):
            seen = disturb(site, rng.choice([site.holder, rng.choice(site.servers)]))
            assert {one.cluster for one in seen} == {owner}
            for one in site.servers:
                assert bool(one.claim.obstacle(site.now_s)) == (one.cluster != owner or one.is_detached)
        for server in site.servers:
            server.runs_k3s = server.cluster != owner
        site.run(int(QUIET_S) + SETTLE_S)
        assert site.holder.cluster != owner


@pytest.mark.parametrize("seed", range(5))
def test_a_device_keeps_its_address_but_does_not_evict_a_holder(seed: int) -> None:
    site = Site(random.Random(seed))
    site.has_device = True
    for server in site.servers:
        server.cluster, server.runs_k3s = "a", True
    assert not site.run(2 * int(QUIET_S))
    site.has_device = False
    (holder,) = site.run(int(QUIET_S) + SETTLE_S)
    checks = site.checks
    site.run(1000)
    assert (site.checks, holder.claim.conflict()) == (checks, "")
    site.has_device = True
    assert site.run(SETTLE_S) == {holder}
    assert "device" in holder.claim.conflict()


def test_a_holder_that_hangs_or_hides_its_datastore_can_be_replaced_and_is_rarely_checked() -> None:
    claim, checks = Claim(ADDRESS), 0
    for now_s in filter(claim.needs_check, range(0, 86400, 5)):
        verdict = judge_holder(advertises=True, has_our_k3s=None, has_our_datastore=None)
        claim.note_verdict(verdict, frozenset({"mac"}), now_s, is_holder=False)
        assert not claim.obstacle(now_s)
        checks += 1
    assert 1 < checks < 10


def test_a_member_with_the_previous_ca_of_k3s_is_no_stranger() -> None:
    assert judge_holder(advertises=True, has_our_k3s=False, has_our_datastore=True) is Verdict.OWN_CLUSTER
    assert judge_holder(advertises=True, has_our_k3s=False, has_our_datastore=None) is Verdict.OTHER_CLUSTER
