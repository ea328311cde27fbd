"""Maintenance calls: Defragment, Downgrade and Hash."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.maintenance import KeyspaceMaintenance
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd
from tests.kit.simulation.loop import run_virtual


class MaintainedStore(SingleEtcd):
    """A store with its maintenance service."""

    def __init__(self) -> None:
        super().__init__()
        self.upkeep = KeyspaceMaintenance(self.replica, self.machine, cluster_version="3.6.0")

    def downgrade(self, action: int, version: str = "") -> rpc.DowngradeResponse:
        request = rpc.DowngradeRequest(action=action, version=version)  # type: ignore[arg-type]
        return asyncio.run(self.upkeep.downgrade(request))

    def digest(self) -> int:
        return asyncio.run(self.upkeep.hash_database()).hash

    def fill_and_empty(self, keys: int) -> None:
        for number in range(keys):
            self.put(b"%06d" % number, bytes(3000))
        self.delete(b"0", b"1")
        self.compact_fully(keys + 2)
        self.put(b"left", b"over")


VALIDATE = rpc.DowngradeRequest.VALIDATE
ENABLE = rpc.DowngradeRequest.ENABLE
CANCEL = rpc.DowngradeRequest.CANCEL


# --- defragmentation ------------------------------------------------------------------------------
def test_free_pages_are_released_in_steps_without_losing_data() -> None:
    etcd = MaintainedStore()
    etcd.fill_and_empty(600)
    before, digest = etcd.replica.status(), etcd.hash().hash
    assert before.db_size_bytes > 600 * 3000
    assert before.db_size_in_use_bytes < before.db_size_bytes // 10
    run_virtual(etcd.upkeep.defragment)
    after = etcd.replica.status()
    assert after.db_size_bytes == after.db_size_in_use_bytes < before.db_size_bytes // 10
    steps = [command for command in etcd.replica.written if command.kind is KvCommandKind.DEFRAGMENT_STEP]
    assert len(steps) > 1
    assert etcd.hash().hash == digest
    assert etcd.range(b"left").kvs[0].value == b"over"
    assert etcd.replica.session.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_requests_run_between_the_steps() -> None:
    etcd = MaintainedStore()
    etcd.fill_and_empty(600)

    async def main() -> list[KvCommandKind]:
        defragmenting = asyncio.ensure_future(etcd.upkeep.defragment())
        first = len(etcd.replica.written)
        while not defragmenting.done():
            await etcd.kv.put(rpc.PutRequest(key=b"busy"))
            await asyncio.sleep(0.004)
        await defragmenting
        return [command.kind for command in etcd.replica.written[first:]]

    kinds = run_virtual(main)
    first, last = (kinds.index(KvCommandKind.DEFRAGMENT_STEP), -1 - kinds[::-1].index(KvCommandKind.DEFRAGMENT_STEP))
    assert KvCommandKind.PUT in kinds[first:last]


def test_nothing_is_written_without_free_pages() -> None:
    etcd = MaintainedStore()
    etcd.put(b"k")
    before = len(etcd.replica.written)
    run_virtual(etcd.upkeep.defragment)
    assert len(etcd.replica.written) == before


def test_cancelling_the_call_stops_defragmentation() -> None:
    etcd = MaintainedStore()
    etcd.fill_and_empty(600)

    async def main() -> None:
        defragmenting = asyncio.ensure_future(etcd.upkeep.defragment())
        await asyncio.sleep(0.001)
        defragmenting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await defragmenting
        assert etcd.replica.status().db_size_in_use_bytes < etcd.replica.db_size_bytes
        await etcd.upkeep.defragment()
        assert etcd.replica.status().db_size_in_use_bytes == etcd.replica.db_size_bytes

    run_virtual(main)


def test_a_failed_step_ends_defragmentation_with_its_error() -> None:
    etcd = MaintainedStore()
    etcd.fill_and_empty(600)
    etcd.replica.fail_writes = errors.NoLeader()
    with pytest.raises(errors.NoLeader):
        run_virtual(etcd.upkeep.defragment)


# --- downgrades -----------------------------------------------------------------------------------
@pytest.mark.parametrize("version", ["3.5", "3.5.0", "3.5.21", "3.5.0-rc.1", "3.5.0+build"])
def test_a_downgrade_by_one_minor_version_is_allowed(version: str) -> None:
    etcd = MaintainedStore()
    for action in (VALIDATE, ENABLE):
        assert etcd.downgrade(action, version).version == "3.6"
    assert etcd.upkeep.downgrade_target == "3.5.0"


@pytest.mark.parametrize("action", [VALIDATE, ENABLE])
@pytest.mark.parametrize(
    ("version", "error"),
    [
        ("", errors.WrongDowngradeVersion),
        ("3", errors.WrongDowngradeVersion),
        ("v3.5.0", errors.WrongDowngradeVersion),
        ("3.5.x", errors.WrongDowngradeVersion),
        ("3.5.0.1", errors.WrongDowngradeVersion),
        ("3.4.0", errors.InvalidDowngradeTarget),
        ("3.6.0", errors.InvalidDowngradeTarget),
        ("3.7.0", errors.InvalidDowngradeTarget),
        ("2.5.0", errors.InvalidDowngradeTarget),
    ],
)
def test_other_versions_are_refused(action: int, version: str, error: type[errors.DqliteError]) -> None:
    etcd = MaintainedStore()
    with pytest.raises(error):
        etcd.downgrade(action, version)
    assert etcd.upkeep.downgrade_target == ""


def test_a_downgrade_is_in_progress_until_it_is_cancelled() -> None:
    etcd = MaintainedStore()
    etcd.downgrade(ENABLE, "3.5.0")
    for action in (VALIDATE, ENABLE):
        with pytest.raises(errors.DowngradeInProgress):
            etcd.downgrade(action, "3.5.0")
    assert etcd.downgrade(CANCEL).version == "3.6"
    assert etcd.upkeep.downgrade_target == ""
    assert etcd.downgrade(CANCEL).version == "3.6"  # etcd behaviour: no error without a job
    etcd.downgrade(ENABLE, "3.5.0")


def test_only_one_of_two_concurrent_downgrades_starts() -> None:
    etcd = MaintainedStore()
    command = KvCommand(KvCommandKind.DOWNGRADE, rpc.DowngradeRequest(action=ENABLE, version="3.5.0"))
    results: list[Any] = etcd.replica.write_batch([command, command])
    assert isinstance(results[0], rpc.DowngradeResponse)
    assert isinstance(results[1], errors.DowngradeInProgress)
    assert etcd.machine.downgrade_target != 0


def test_a_downgrade_is_known_after_a_restart() -> None:
    etcd = MaintainedStore()
    etcd.downgrade(ENABLE, "3.5.0")
    machine = EtcdStateMachine()
    machine.reload_state(etcd.replica.session)
    assert machine.downgrade_target == etcd.machine.downgrade_target != 0
    etcd.replica.gain_leadership()  # the writer's counters come from the tables
    with pytest.raises(errors.DowngradeInProgress):
        etcd.downgrade(ENABLE, "3.5.0")


def test_an_unknown_action_is_refused() -> None:
    with pytest.raises(errors.UnknownAction):
        MaintainedStore().downgrade(9)


# --- hash -----------------------------------------------------------------------------------------
def test_the_database_hash_matches_for_equal_stores_and_covers_every_table() -> None:
    one, other = MaintainedStore(), MaintainedStore()
    for etcd in (one, other):
        etcd.put(b"k", b"v")
    assert one.digest() == other.digest()
    assert asyncio.run(one.upkeep.hash_database()).header.revision == 2
    seen = {one.digest()}
    one.put(b"k", b"w")
    seen.add(one.digest())
    one.grant(7)
    seen.add(one.digest())
    one.put(b"k", b"w", lease=7)
    seen.add(one.digest())
    alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=5, alarm=rpc.CORRUPT)
    asyncio.run(one.kv.alarm(alarm))
    seen.add(one.digest())
    assert len(seen) == 5


@pytest.mark.parametrize("alarm", [-1, 17, 300])
def test_an_unknown_alarm_type_is_not_activated(alarm: int) -> None:
    # A real etcd exits for an unknown alarm type.
    one = MaintainedStore()
    request = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=5)
    request.alarm = alarm  # type: ignore[assignment]
    assert not asyncio.run(one.kv.alarm(request)).alarms
    assert not one.machine.alarms
