"""A reset is atomic: the survivor keeps its whole log as the only member, or is unchanged."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from random import Random

import pytest

from dqlite_py.cluster import initial_state, reset, tokens
from dqlite_py.cluster.initial_state import ClusterOrigin, founder_state, load_origin, store_initial_state
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.raft import ConfChange, ConfChangeKind, Entry, HardState, encode_conf_change
from dqlite_py.replica.consensus.member_changes import MemberChangeContext, encode_change_context
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.journal.log_writer import AppendBatch
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import RaftStorage
from tests.kit.simulation.cluster import SMALL_STORAGE
from tests.kit.simulation.disk import PowerCut, SimulatedDisk

OLD = 5
MEMBERS = tuple(
    Member(number, f"n{number}", (f"http://n{number}:2380",), ("http://c:2379",), False) for number in (1, 2, 3)
)
LATER = Member(4, "n4", ("http://n4:2380",), (), True)
MAX_DISK_OPERATIONS = 200  # more disk operations than a reset makes
COMMITTED, LAST = 4, 7


class SmallStorage:
    @staticmethod
    def open(
        disk: SimulatedDisk, path: str, manifest: LogManifest, _limits: object = None, *, create: bool = True
    ) -> RaftStorage:
        return RaftStorage.open(disk, path, manifest, SMALL_STORAGE, create=create)


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(initial_state, "RaftStorage", SmallStorage)
    monkeypatch.setattr(reset, "RaftStorage", SmallStorage)
    monkeypatch.setattr(tokens, "PBKDF2_ROUNDS", 1)


def added(member: Member) -> ConfChange:
    kind = ConfChangeKind.ADD_LEARNER_NODE if member.is_learner else ConfChangeKind.ADD_NODE
    return ConfChange(kind, member.id, encode_change_context(MemberChangeContext(b"", member, "")))


def survivor(
    disk: SimulatedDisk, own: Member = MEMBERS[0], more: Iterable[ConfChange] = (), doubtful: Iterable[ConfChange] = ()
) -> str:
    """Write a member's data whose log ends in uncommitted entries; return the directory."""
    datadir = DataDir.open(disk, "data")
    origin = ClusterOrigin(OLD, MEMBERS, {1: b"mark"}, admits_by_certificate=True)
    store_initial_state(datadir, disk, founder_state(own, origin, ClusterToken.parse("secret")))
    manifest = manifests.load(disk, "data")
    assert manifest is not None
    storage = SmallStorage.open(disk, datadir.raft_path, manifest)
    contents = [encode_conf_change(change) for change in (added(LATER), *more)]
    entries = [Entry(2, 2 + number, *content) for number, content in enumerate(contents)]
    entries += [Entry(2, index, data=b"%d" % index) for index in range(2 + len(entries), LAST + 1)]
    for index, change in enumerate(doubtful, COMMITTED + 1):
        entries[index - 2] = Entry(2, index, *encode_conf_change(change))
    storage.write((AppendBatch(entries, HardState(2, 3, COMMITTED)),))
    storage.close()
    datadir.close()
    return "data"


def check_and_is_reset(disk: SimulatedDisk) -> bool:
    """Check that the directory is consistent, and return whether it has been reset."""
    datadir = DataDir.open(disk, "data")
    reset.finish_interrupted_reset(datadir, disk)
    assert not reset.finish_interrupted_reset(datadir, disk)
    found = reset.read_surviving_member_state(datadir, disk)
    origin, manifest = load_origin(datadir), manifests.load(disk, "data")
    assert origin is not None
    assert manifest is not None
    datadir.close()
    is_new = found.identity.cluster_id != OLD
    assert origin.cluster_id == found.identity.cluster_id
    assert catalogs.decode(manifest.payload).cluster_id == found.identity.cluster_id
    assert origin.admits_by_certificate
    storage = SmallStorage.open(disk, "data/raft", manifest)
    kept = storage.entries(3, LAST + 1, 1 << 20)
    assert [entry.data for entry in kept] == [b"%d" % index for index in range(3, LAST + 1)]
    storage.close()
    if is_new:
        assert found.other_members == ()
        assert found.committed_index == found.last_index > LAST
        assert reset.former_cluster_ids(datadir) == {OLD}
        assert reset.has_reset_flag(datadir)
    else:
        assert found.other_members == (*MEMBERS[1:], LATER)
        assert (found.committed_index, found.last_index) == (COMMITTED, LAST)
        assert not reset.has_reset_flag(datadir)
    return is_new


def test_power_cuts_at_any_moment_leave_the_old_cluster_or_the_new_one() -> None:
    outcomes = []
    for cut in range(MAX_DISK_OPERATIONS):
        disk = SimulatedDisk(Random(cut))
        datadir = DataDir.open(disk, survivor(disk))
        disk.cut_power_at = disk.changes + cut
        try:
            reset.reset_to_single_member(datadir, disk, Random(cut).randbytes)
        except PowerCut:
            disk.crash()
        else:
            disk.cut_power_at = None
            datadir.close()
            assert check_and_is_reset(disk)
            break
        outcomes.append(check_and_is_reset(disk))
    else:
        pytest.fail("the reset never ended")
    assert set(outcomes) == {False, True}


def removal(member_id: int) -> ConfChange:
    nobody = encode_change_context(MemberChangeContext(b"", None, ""))
    return ConfChange(ConfChangeKind.REMOVE_NODE, member_id, nobody)


@pytest.mark.parametrize("removed", [(2, 3), (1,)], ids=["all others", "itself"])
def test_an_uncommitted_removal_is_discarded(removed: tuple[int, ...]) -> None:
    disk = SimulatedDisk(Random(1))
    datadir = DataDir.open(disk, survivor(disk, doubtful=map(removal, removed)))
    assert reset.read_surviving_member_state(datadir, disk).other_members == (*MEMBERS[1:], LATER)
    reset.reset_to_single_member(datadir, disk, Random(1).randbytes)
    after = reset.read_surviving_member_state(datadir, disk)
    assert after.members == MEMBERS[:1]
    assert after.committed_index == after.last_index
    manifest = manifests.load(disk, "data")
    assert manifest is not None
    storage = SmallStorage.open(disk, "data/raft", manifest)
    behind = COMMITTED + len(removed) + 1
    kept = storage.entries(behind, LAST + 1, 1 << 20)
    assert [entry.data for entry in kept] == [b"%d" % index for index in range(behind, LAST + 1)]
    storage.close()


def test_a_surviving_learner_becomes_the_voter() -> None:
    disk = SimulatedDisk(Random(1))
    datadir = DataDir.open(disk, survivor(disk, LATER))
    before = reset.read_surviving_member_state(datadir, disk)
    assert before.own_member == LATER
    reset.reset_to_single_member(datadir, disk, Random(1).randbytes)
    after = reset.read_surviving_member_state(datadir, disk)
    assert after.members == (replace(LATER, is_learner=False),)


def test_a_member_that_was_removed_or_never_had_data_is_refused() -> None:
    disk = SimulatedDisk(Random(1))
    removal = ConfChange(ConfChangeKind.REMOVE_NODE, 1, encode_change_context(MemberChangeContext(b"", None, "")))
    datadir = DataDir.open(disk, survivor(disk, more=[removal]))
    with pytest.raises(StartRefused, match="was removed"):
        reset.read_surviving_member_state(datadir, disk)
    datadir.close()

    disk = SimulatedDisk(Random(1))
    datadir = DataDir.open(disk, "data")
    identity = reset.MemberIdentity(OLD, 4, "n4")
    store_initial_state(datadir, disk, initial_state.joiner_state(identity, MEMBERS, ClusterToken.parse("secret")))
    with pytest.raises(StartRefused, match="never received"):
        reset.read_surviving_member_state(datadir, disk)
