"""One run: a cluster, a generator, and a fault that strikes twice."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Final

from harness import REPOSITORY
from harness.processes import Cluster, eventually
from harness.products import Options, Product
from tests.interop.outside.robustness import faults
from tests.interop.outside.robustness.history import Traffic, recording

FAULTS: Final[dict[str, tuple[faults.Fault, ...]]] = {
    "kill": (faults.killed, faults.killed),
    "pause": (faults.paused, faults.paused),
    "partition": (faults.cut_off, faults.stalled),
}
KILL_ALL: Final = "kill-all"
SCENARIOS: Final = (*(f"{fault}-{role}" for fault in FAULTS for role in ("leader", "follower")), KILL_ALL)
REVISIONS_PER_PHASE: Final = (150, 250)  # the bounds of a random number
KEPT: Final = REPOSITORY / "build/robustness"


@contextmanager
def kept_on_failure(name: str) -> Iterator[Path]:
    """Provide a new directory for the history and the members' logs and data. Only a success removes it."""
    KEPT.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=KEPT))
    try:
        yield directory
    except BaseException as error:
        error.add_note(f"The history and the members' logs and data are in {directory}")
        raise
    shutil.rmtree(directory)


def new_cluster(product: Product, directory: Path, random: Random) -> Cluster:
    """Return three members. With the shorter log, a member that returns from a fault needs a snapshot."""
    entries = random.choice((20, 1000))
    flags = (f"--snapshot-catchup-entries={entries}", "--watch-progress-notify-interval=100ms")
    return Cluster(product, options=Options(snapshot_count=entries, extra=flags), proxied=True, directory=directory)


def record_scenario(cluster: Cluster, generator: str, scenario: str, history: Path, random: Random) -> None:
    """Record traffic before, during and after each fault. Every member must serve it between the faults."""
    with recording(generator, cluster.endpoints, history) as traffic:
        _wait_healthy_phase(cluster, random)
        for number in range(2):
            _inject(cluster, traffic, scenario, number, random)
            _wait_healthy_phase(cluster, random)


def _wait_healthy_phase(cluster: Cluster, random: Random) -> None:
    for member in cluster.members:
        faults.wait_revisions(member, 0)
    faults.wait_phase(cluster.members[0], random.randint(*REVISIONS_PER_PHASE))


def _inject(cluster: Cluster, traffic: Traffic, scenario: str, number: int, random: Random) -> None:
    if scenario == KILL_ALL:
        with faults.all_killed(cluster, traffic):
            return
    fault, role = scenario.split("-")
    leader = cluster.wait_leader()
    victim = random.choice([member for member in cluster.members if (member is leader) == (role == "leader")])
    faults.outlast(cluster, FAULTS[fault][number], victim, random.randint(*REVISIONS_PER_PHASE))


def hashes_of_members(cluster: Cluster) -> set[int]:
    """Return the members' hashes of the keyspace, once all have applied the last write and compaction."""
    revision = cluster.wait_same_revision()

    def at_one_compaction() -> set[int]:
        responses = [member.client.hash_kv(revision) for member in cluster.members]
        compactions = {response.compact_revision for response in responses}
        return {response.hash for response in responses} if len(compactions) == 1 else set()

    return eventually(at_one_compaction, "all members at one compaction")
