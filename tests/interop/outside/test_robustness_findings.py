"""The robustness check fails for real and for inserted violations, and for runs that prove nothing."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

import pytest

from harness.faults.injection import NotInjected
from harness.processes import Cluster
from harness.products import Dqlite
from tests.interop.outside.robustness import faults
from tests.interop.outside.robustness.history import recording, validate
from tests.interop.outside.robustness.runs import kept_on_failure, new_cluster

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.dqlite_only]

GENERATOR = "EtcdPut"
REVISIONS = 100
NOT_LINEARIZABLE = {"linearization": "Failure: illegal", "watch": "Skipped", "serializable": "Skipped"}

Records = list[dict[str, Any]]


@pytest.fixture(scope="module")
def original(tmp_path_factory) -> Path:
    """A short history without faults."""
    history = tmp_path_factory.mktemp("robustness") / "history"
    with Cluster(size=1) as cluster, recording(GENERATOR, cluster.start().endpoints, history):
        faults.wait_revisions(cluster.members[0], REVISIONS)
    return history


@pytest.fixture
def history(original, tmp_path) -> Path:
    return shutil.copytree(original, tmp_path / "history")


@pytest.fixture
def cluster(tmp_path) -> Iterator[Cluster]:
    with new_cluster(Dqlite(), tmp_path, Random(0)) as cluster:
        yield cluster.start()


def alter_one_client(history: Path, name: str, alter: Callable[[Records], bool]) -> None:
    """Rewrite the file ``name`` of the first client in whose records ``alter`` finds something to change."""
    for path in sorted(history.glob(f"client-*/{name}")):
        # etcd writes one indented object after another.
        records = json.loads("[" + path.read_text().replace("\n}\n{", "\n},{") + "]")
        if alter(records):
            path.write_text("\n".join(map(json.dumps, records)))
            return
    pytest.fail(f"no {name} has a record to alter")


def reads(operations: Records) -> Records:
    return [one for one in operations if one["Output"]["Range"]]


def test_a_correct_history_is_accepted(history):
    assert validate(history).objections() == {}


def test_a_stale_read_is_rejected(history):
    def repeat_an_older_response(operations: Records) -> bool:
        current = [one for one in reads(operations) if not one["Input"]["Range"]["Revision"]]
        if len(current) < 3 or current[0]["Output"]["Revision"] == current[1]["Output"]["Revision"]:
            return False
        current[2].update(Input=current[0]["Input"], Output=current[0]["Output"])
        return True

    alter_one_client(history, "operations.json", repeat_an_older_response)
    assert validate(history).objections() == NOT_LINEARIZABLE
    assert (history / "history.html").exists()


def test_a_wrong_value_at_a_past_revision_is_rejected(history):
    def change_a_value(operations: Records) -> bool:
        for read in reads(operations):
            if 0 < read["Input"]["Range"]["Revision"] < read["Output"]["Revision"] and read["Output"]["Range"]["KVs"]:
                read["Output"]["Range"]["KVs"][0]["Value"] = {"Value": "never written"}
                return True
        return False

    alter_one_client(history, "operations.json", change_a_value)
    assert validate(history).objections() == {"serializable": "Failure: response didn't match expected"}


def test_a_lost_watch_event_is_rejected(history):
    def drop_a_response(watches: Records) -> bool:
        for watch in watches:
            with_events = [response for response in watch.get("Responses", ()) if response.get("Events")]
            if len(with_events) >= 3:
                watch["Responses"].remove(with_events[1])
                return True
        return False

    alter_one_client(history, "watch.json", drop_a_response)
    objections = validate(history).objections()
    assert objections.keys() == {"watch"}
    assert objections["watch"].startswith("Failure: broke Reliable")


def test_a_write_that_no_client_sent_is_rejected(history):
    def forget_a_write(operations: Records) -> bool:
        writes = [one for one in operations if one["Output"]["Txn"]]
        if len(writes) < 2:
            return False
        operations.remove(writes[0])
        return True

    alter_one_client(history, "operations.json", forget_a_write)
    objections = validate(history).objections()
    assert "no request accounts for it" in objections.pop("revisions")
    assert objections == NOT_LINEARIZABLE


def test_a_validator_that_times_out_accepts_nothing(history):
    objections = validate(history, timeout_s=1e-9).objections()
    assert objections.pop("linearization").startswith(("Timeout", "DeadlineExceeded"))
    assert objections == {"watch": "Skipped", "serializable": "Skipped"}


def test_too_few_successful_operations_are_reported(history):
    for path in history.glob("client-*/operations.json"):
        if path.parent.name != "client-1":
            path.unlink()
    assert {"txn", "range", "pastRange"} <= validate(history).shortfalls(GENERATOR).keys()


def test_writes_that_the_cluster_really_loses_are_rejected(cluster, tmp_path):
    """All members return to older copies of their data directories, as if their disks had ignored the syncs."""
    with recording(GENERATOR, cluster.endpoints, tmp_path / "history") as traffic:
        faults.wait_revisions(cluster.members[0], REVISIONS // 4)
        traffic.stop_compacting()
        with ExitStack() as resume:
            for member in cluster.members:
                member.pause()
                resume.callback(member.resume)
            for member in cluster.members:
                shutil.copytree(member.address.data_dir, member.address.directory / "older")
        faults.wait_revisions(cluster.members[0], REVISIONS // 4)
        with faults.all_killed(cluster, traffic):
            for member in cluster.members:
                shutil.rmtree(member.address.data_dir)
                (member.address.directory / "older").rename(member.address.data_dir)
        faults.wait_revisions(cluster.members[0], REVISIONS)
    # The interrupted writes can make the proof of a violation take exponential time, so it may time out.
    objections = validate(tmp_path / "history", timeout_s=10.0).objections()
    assert objections.keys() == {"revisions", *NOT_LINEARIZABLE}


def test_a_partition_without_effect_fails_the_run(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(cluster.proxy, "cut", lambda source, target: None)
    with recording(GENERATOR, cluster.endpoints, tmp_path / "history"):
        leader = cluster.wait_leader()
        follower = next(member for member in cluster.members if member is not leader)
        with pytest.raises(NotInjected, match=follower.name), faults.cut_off(cluster, follower):
            faults.wait_revisions(follower, REVISIONS // 4)


def test_only_a_failed_run_keeps_its_directory(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.interop.outside.robustness.runs.KEPT", tmp_path)
    with kept_on_failure("passed"):
        pass
    with pytest.raises(NotInjected) as raised, kept_on_failure("failed") as directory:
        raise NotInjected
    assert list(tmp_path.iterdir()) == [directory]
    assert str(directory) in raised.value.__notes__[0]
