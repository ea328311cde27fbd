"""The rules that hold once the site has settled. ``commands`` checks rule 3."""

from __future__ import annotations

import re
from itertools import permutations
from random import Random

from tests.scenarios.operators.commands import advance, run
from tests.scenarios.operators.site import Machine, Site
from tests.scenarios.operators.status import status

MAX_REMEDIES = 120


def settle(site: Site) -> None:
    advance(site, 2, 2, 61, 2, 61, 2, 2)


def check_second_clusters_are_noticed(site: Site) -> None:
    """Rule 1. Nothing scans the network, so one side must reach the other where it has left it."""
    for first, second in permutations(site.leaders(), 2):
        ids = [{one.data.cluster_id, one.data.parent_cluster_id, *one.data.former} - {0} for one in (first, second)]
        met = {site.dial(one, url) for one in site.group(first) for url in one.data.left_behind}
        if ids[0] & ids[1] and met.intersection(site.group(second)):
            is_noticed = all(re.search("same origin|split brain", str(status(site, one))) for one in (first, second))
            assert is_noticed, f"rule 1: {first.name} and {second.name} both accept writes unnoticed"


def check_stranded_writes_are_reported(site: Site, stopped: list[Machine]) -> None:
    """Rule 2, for the machines whose servers have just stopped in favour of another."""
    kept = site.given_up.union(*(one.data.log.writes for one in site.machines if one.data and not one.data.dismissal))
    for one in stopped:
        # A reset or a rollback discards the log, without which two quorums of one cluster cannot be compared.
        is_incomparable = one.data.cluster_id in site.split_clusters and not one.data.dismissal.is_removal
        if one.data.log.writes - kept and not is_incomparable:
            assert "writes" in status(site, one)[0], f"rule 2: nothing reports the writes that only {one.name} has"
            winner = site.dial(one, one.data.dismissal.successor_url)
            if winner and winner.data.cluster_id == one.data.dismissal.successor_id:
                assert "--replace" in str(status(site, winner)), f"rule 2: {winner.name} does not report lost writes"


def check_advice_heals(site: Site, random: Random) -> None:
    """Rule 4. The network is repaired, and the machines that are off stay off."""
    site.history.append("the operator repairs the network, and follows the advice")
    for one in site.machines:
        one.switch = "main"
    for _ in range(MAX_REMEDIES):
        settle(site)
        installed = [one for one in site.machines if one.is_on and (one.data or one.is_held)]
        findings = [(one, text) for one in installed for text in status(site, one)]
        if not findings:
            assert all(one.leader for one in installed), "rule 4: status succeeds without a leader"
            check_second_clusters_are_noticed(site)
            return
        own, text = random.choice(findings)
        site.history.append(f"status on {own.name}: {text}")
        _follow(site, own, text, random)
    raise AssertionError("rule 4: the advice leads to no healthy cluster")


def _follow(site: Site, own: Machine, text: str, random: Random, depth: int = 0) -> None:
    """Run one of the commands in a message, usually the first. A refusal has advice too."""
    commands = re.findall(r"`dqlite-py (service (?:reset|rejoin|uninstall|restore )[^`]*|member remove \w+)`", text)
    if "see docs/disaster-recovery.md" in text:
        commands += _manual(site, own)
    if f"{own.address}:2379 is not in the cluster's member list" in text:  # the advice is to move its data away
        commands.append("service uninstall --data")
    if "systemctl start" in text:
        own.is_stopped = False
    if "change this one's host name" in text:
        own.host_name = f"renamed{next(site.ids)}"
    if not commands or depth == 3:
        return
    line = commands[0] if random.random() < 0.7 else random.choice(commands)
    line = line.replace("URL", random.choice(site.leaders() or [own]).client_url)
    for target in _addressees(site, own, text, line):
        error = run(site, target, line)
        for _ in range(2):
            if (more := re.search(r"add (--\w+ [\w,]+)", error)) and random.random() < 0.5:
                error = run(site, target, line := f"{line} {more[1]}")
        _follow(site, target, error, random, depth + 1)


def _manual(site: Site, own: Machine) -> list[str]:
    """Return the commands of docs/disaster-recovery.md for a machine. One that is no member can only start over."""
    is_member = own.data and own.data.log.member(own.data.member_id)
    rejoin = ["service rejoin --server URL"] if own.is_held and site.leaders() else []
    return (
        [*rejoin, "service reset"] if is_member else rejoin or ([] if site.leaders() else ["service uninstall --data"])
    )


def _addressees(site: Site, own: Machine, text: str, line: str) -> list[Machine]:
    """Return the machines on which a message says to run a command."""
    powered = [one for one in site.machines if one.is_on and one.data]
    if named := re.search(r"^the .* at (\S+) (has stopped|runs)", text):
        found = [one for one in powered if one.peer_url == named[1]]
        return [peer for one in found for peer in (site.group(one.leader) if one.leader else [one])]
    if named := re.search(r"lost, reset (\w+)", text):
        fellows = (own, *site.peers(own).values())
        return [one for one in fellows if one.data.log.member(one.data.member_id).name == named[1]]
    if line.startswith("member remove") and not own.leader:
        return [one for one in site.leaders() if one.data.log.member(int(line.split()[-1], 16))]
    return [own]
