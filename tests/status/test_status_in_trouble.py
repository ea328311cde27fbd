"""The status page of real servers while other members are down."""

from __future__ import annotations

import json
from pathlib import Path
from urllib.error import URLError

import pytest

from tests.integration.test_witness import WitnessCluster
from tests.kit.processes import Cluster, ServerProcess, eventually
from tests.kit.scraping import page

pytestmark = [pytest.mark.process, pytest.mark.long]


def findings(member: ServerProcess) -> str:
    status, body = page(member, "/status/now")
    assert status == 200, body
    return "\n".join(f"{one['what']}: {one['remedy']}" for one in json.loads(body)["findings"])


def test_the_page_names_dead_members_and_explains_a_lost_quorum() -> None:
    with Cluster() as cluster:
        first, second, third = cluster.start().members
        assert findings(third) == ""
        third.kill()
        eventually(lambda: "n3 (" in findings(first), "a dead member is named")
        assert "dqlite-py member remove" in findings(second)
        second.pause()
        try:
            eventually(lambda: "no leader" in findings(first), "the lost majority is told")
            assert "1 of 3 voters" in findings(first)
            assert "member remove" not in findings(first)
            assert "--cluster-reset" not in findings(first)
        finally:
            second.resume()
        second.kill()
        first.restart(wait=False)  # it does not serve clients yet
        eventually(lambda: _is_listening(first), "the page is there")
        assert "1 of 3 voters answer" in findings(first)
        for member in (second, third):
            member.restart()
        eventually(lambda: not findings(third), "all is well again")


def _is_listening(member: ServerProcess) -> bool:
    try:
        return page(member, "/")[0] == 200
    except URLError:
        return False


def test_a_witness_is_listed_and_its_loss_is_reported(tmp_path: Path) -> None:
    site = WitnessCluster(tmp_path)
    with site.servers as servers:
        first, _ = servers.start().members
        site.witness.start()
        try:
            eventually(lambda: not findings(first), "all is well")
            shown = json.loads(page(first, "/status/now")[1])["members"]
            (witness,) = [one for one in shown if one["name"] == "witness"]
            place = f"127.0.0.1:{site.witness.address.peer_port}"
            assert (witness["role"], witness["address"]) == ("witness", place)
        finally:
            site.witness.close()
        eventually(lambda: "witness (" in findings(first), "a dead witness is named")
