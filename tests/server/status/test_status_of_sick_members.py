"""``status``, the status page and the metrics name a real server with a real fault."""

from __future__ import annotations

import json

import pytest

from dqlite_py.cli.main import main
from harness.faults.syncs import SyncDelay
from harness.processes import Cluster, eventually
from tests.kit.clients.scraping import page, scrape

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]


def wait_until_named(observer, sick, word, cause, capsys):
    def status_lines():
        code = main(["status", "--cluster", f"--endpoints={observer.address.client}"])
        lines = capsys.readouterr().err.splitlines()
        return lines if code else []

    def page_lines():
        return [one["what"] + one["remedy"] for one in json.loads(page(observer, "/status/now")[1])["findings"]]

    for lines in (status_lines, page_lines):
        eventually(lambda lines=lines: any(sick.name in one and word in one for one in lines()), lines.__name__)
    eventually(lambda: has_fault(observer, sick, cause), "the metric")


def has_fault(observer, sick, cause):
    return scrape(observer).of("dqlite_member_fault", member=sick.name, cause=cause)


def test_a_frozen_member_is_named_until_it_resumes(capsys):
    with Cluster() as cluster:
        observer, _, sick = cluster.start().members
        sick.pause()
        wait_until_named(observer, sick, "frozen", "unresponsive", capsys)
        sick.resume()
        eventually(lambda: not has_fault(observer, sick, "unresponsive"), "the end of the fault")


@pytest.mark.long
def test_a_stalled_disk_is_named_by_every_member(tmp_path, capsys):
    syncs = SyncDelay(tmp_path / "control")
    with Cluster() as cluster:
        sick = cluster.members[2]
        sick.launcher = syncs.launcher
        cluster.start()
        with syncs.stalled():
            cluster.members[0].client.put(b"key", b"value")
            for observer in cluster.members:
                wait_until_named(observer, sick, "stalled", "slow-disk", capsys)
