"""The rules that hold once the site has settled. ``commands`` checks rule 3."""

from __future__ import annotations

import re
from itertools import permutations
from random import Random

from tests.operators.commands import advance, run
from tests.operators.site import Machine, Site
from tests.operators.status import status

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
        if one.data.log.writes - kept:
            assert "writes" in status(site, one)[0], f"rule 2: nothing reports the writes that only {one.name} has"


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
        for _ in range(3):  # a refusal has advice too
            text = _follow(site, own, text, random)
    raise AssertionError("rule 4: the advice leads to no healthy cluster")


def _follow(site: Site, own: Machine, text: str, random: Random) -> str:
    """Run one of the commands in a message, usually the first, and return its error."""
    if not (commands := re.findall("`(?:dqlite-py )?(.*?)`", text.replace("`--cluster-reset`", ""))):
        return ""
    line = commands[0] if random.random() < 0.7 else random.choice(commands)
    if line.startswith("systemctl start"):
        own.is_stopped = False
        return ""
    return run(site, own, line.replace("URL", random.choice(site.leaders() or [own]).client_url))
