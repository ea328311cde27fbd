"""Recovery procedures on aged clusters of real servers, in random order, compared with a set of rows.

The read replica stops and starts at random between writes. ``AGED_RELEASE=COMMIT`` runs a release instead of the
checkout, which shows whether these tests find its known defects.
"""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from harness import aging
from harness.aged_cluster import AgedCluster
from harness.convergence import differences, rows
from harness.disks import erase
from harness.mixed_versions import released_server
from harness.processes import ServerProcess, eventually
from harness.recovery import reset, snapshot
from tests.kit.requirements import MOUNTS

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only, pytest.mark.requires(MOUNTS), pytest.mark.timeout(1800)]

WAIT_S = 180.0
TRIM_SHARE = 0.3
QUICK_SEED = 4  # with one voter and small data, release 0.4.0 mixes two histories on the replica
ITEMS = "SELECT id FROM item"


class Operator:
    """Performs the procedures of the manual, and knows which rows the cluster must have."""

    def __init__(self, cluster: AgedCluster, random: Random) -> None:
        self._cluster = cluster
        self._voters, self._replica = cluster.members, cluster.replica
        self._random = random
        self._numbers = itertools.count()
        self._expected: set[int] = set()
        self._may_stop: set[ServerProcess] = set()  # their data may contradict the leader's
        self._execute("CREATE TABLE IF NOT EXISTS item(id INTEGER PRIMARY KEY)")

    def perform(self, procedure: Callable[[Operator], None]) -> None:
        """Perform a procedure between writes, and check every member afterwards."""
        print(procedure.__name__)
        self._write()
        procedure(self)
        self._write()
        everyone = [*self._voters, self._replica]
        self._start(everyone)
        for member in everyone:
            self._wait_serving_or_replace(member)
            assert {row.values[0].integer for row in self._items(member)} == self._expected, member.name
        for member in everyone[1:]:
            assert not differences(member, everyone[0], WAIT_S), member.name

    def return_after_long_absence(self) -> None:
        member = self._any_dispensable()
        self._stop([member])
        self._trim()
        self._start([member])

    def replace_lost_disk(self) -> None:
        member = self._any_dispensable()
        self._stop([member])
        self._replace(member)

    def put_back_one_copy(self) -> None:
        member = self._any_dispensable()
        self._put_back_later([member])
        self._may_stop.add(member)
        self._start([member])
        self._wait_serving_or_replace(member)

    def put_back_copies_of_all_voters(self) -> None:
        copied = set(self._expected)
        self._put_back_later(self._voters)
        self._expected = copied
        self._may_stop.add(self._replica)
        self._start(self._voters)

    def reset_survivor(self) -> None:
        survivor = self._stop_all()
        code, printed = reset(survivor)
        assert code == 0, printed
        survivor.start()
        self._rejoin_others(survivor)

    def restore_snapshot(self) -> None:
        founder, path = self._stop_all(), self._cluster.directory / f"{next(self._numbers)}.zip"
        snapshot("save", path, f"--data-dir={founder.address.data_dir}")
        erase(founder.address.data_dir)
        founder.command = [flag for flag in founder.command if not flag.startswith("--server=")]
        founder.start(command=[*founder.command, "--cluster-init", f"--restore={path}"])
        self._rejoin_others(founder)

    def _write(self) -> None:
        (self._start if self._random.random() < 0.5 else self._stop)([self._replica])
        for number in itertools.islice(self._numbers, self._random.randint(1, 20)):
            self._execute(f"INSERT OR IGNORE INTO item VALUES ({number})")
            self._expected.add(number)
        if self._random.random() < TRIM_SHARE:
            self._trim()
        if self._replica.running:
            self._wait_serving_or_replace(self._replica)

    def _execute(self, statement: str) -> None:
        eventually(partial(aging.execute, self._cluster.running()[0], statement), "a write", WAIT_S)

    def _items(self, member: ServerProcess) -> list[Any]:
        return eventually(partial(rows, member.client, aging.DATABASE, ITEMS), f"{member.name} catches up", WAIT_S)

    def _trim(self) -> None:
        aging.trim_logs(self._cluster.running()[0], self._cluster.running())

    def _any_dispensable(self) -> ServerProcess:
        return self._random.choice([*self._voters, self._replica]) if len(self._voters) > 1 else self._replica

    def _start(self, members: Sequence[ServerProcess]) -> None:
        for member in members:
            if not member.running:
                member.start(wait=False)

    def _stop(self, members: Sequence[ServerProcess]) -> None:
        for member in members:
            self._random.choice([member.kill, partial(member.terminate, WAIT_S)])()

    def _stop_all(self) -> ServerProcess:
        """Stop every server, and return a voter that has all rows."""
        chosen = self._random.choice(self._voters)
        self._items(chosen)
        chosen.terminate(WAIT_S)
        self._stop([*self._voters, self._replica])
        return chosen

    def _put_back_later(self, members: Sequence[ServerProcess]) -> None:
        """Copy data directories, write more, and leave the members stopped on those copies."""
        self._stop(members)
        for member in members:
            shutil.copytree(member.address.data_dir, _copy_of(member))
        self._start(members)
        self._write()
        for voter in self._voters:  # the other voters must not depend on what the copy lacks
            self._items(voter)
        self._stop(members)
        for member in members:
            erase(member.address.data_dir)
            shutil.copytree(_copy_of(member), member.address.data_dir, dirs_exist_ok=True)
            shutil.rmtree(_copy_of(member))

    def _wait_serving_or_replace(self, member: ServerProcess) -> None:
        eventually(
            lambda: not member.running or rows(member.client, aging.DATABASE, ITEMS),
            f"{member.name} catches up",
            WAIT_S,
        )
        assert b"Traceback" not in member.log()
        if not member.running:
            assert member in self._may_stop, member.log_tail()
            self._replace(member)
        self._may_stop.discard(member)

    def _replace(self, member: ServerProcess) -> None:
        voter = self._cluster.running()[0]
        listed = eventually(voter.client.members, "the member list", WAIT_S).members
        aging.remove_member(voter, next(each.ID for each in listed if each.name == member.name))
        erase(member.address.data_dir)
        self._cluster.join(member, voter)

    def _rejoin_others(self, founder: ServerProcess) -> None:
        for member in (*self._voters, self._replica):
            if member is not founder:
                erase(member.address.data_dir)
                self._cluster.join(member, founder)


SOLE_VOTER_PROCEDURES = (
    Operator.return_after_long_absence,
    Operator.replace_lost_disk,
    Operator.put_back_one_copy,
    Operator.put_back_copies_of_all_voters,
    Operator.restore_snapshot,
)
PROCEDURES = {1: SOLE_VOTER_PROCEDURES, 3: (*SOLE_VOTER_PROCEDURES, Operator.reset_survivor)}


def _copy_of(member: ServerProcess) -> Path:
    return member.address.directory / "copy"


@pytest.mark.parametrize("seed", [QUICK_SEED, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4))])
@pytest.mark.parametrize("data_mib", [aging.LARGE_DATA_MIB, pytest.param(aging.SMALL_DATA_MIB, marks=pytest.mark.long)])
@pytest.mark.parametrize("voters", PROCEDURES)
def test_all_members_have_the_expected_rows_after_each_recovery(voters: int, data_mib: int, seed: int) -> None:
    random, commit = Random(seed), os.environ.get("AGED_RELEASE")
    with AgedCluster(released_server(commit) if commit else None, voters, data_mib=data_mib) as cluster:
        operator = Operator(cluster.start(), random)
        for procedure in random.sample(PROCEDURES[voters], len(PROCEDURES[voters])):
            operator.perform(procedure)
