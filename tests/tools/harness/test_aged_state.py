"""The checks of the aged state and of convergence notice what they are meant to notice."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from harness import aging
from harness.convergence import differences
from harness.processes import Cluster, WaitTimeout

WAIT_S = 60.0
AGED = aging.Age(
    restored_bytes=aging.LARGE_DATA_MIB * aging.MIB,
    terms=aging.TERMS,
    replaced_members=aging.FOUNDERS,
    read_replicas=1,
    trimmed_entries={"n3": 50, "n4": 50},
    disk_used_share={"n3": 0.6, "n4": 0.8},
    second_copy_fits=False,
)


@pytest.mark.parametrize(
    "change",
    [
        {"restored_bytes": 4096},
        {"terms": 2},
        {"replaced_members": 0},
        {"read_replicas": 0},
        {"trimmed_entries": {"n3": 50, "n4": 0}},
        {"disk_used_share": {"n3": 0.7, "n4": 0.5}},
        {"disk_used_share": {"n3": 0.7, "n4": 0.9}},
        {"second_copy_fits": True},
    ],
)
def test_a_state_that_lacks_one_property_is_not_aged(change: dict[str, Any]) -> None:
    AGED.verify(aging.LARGE_DATA_MIB)
    with pytest.raises(aging.NotAged):
        replace(AGED, **change).verify(aging.LARGE_DATA_MIB)


@pytest.mark.process
def test_a_server_that_lags_or_has_other_data_is_noticed() -> None:
    backup = aging.earlier_backup(aging.SMALL_DATA_MIB)
    with Cluster(size=1) as first, Cluster(size=1) as second:
        voter, member = *first.members, *second.members
        for server in (voter, member):
            server.start(command=[*server.command, f"--restore={backup}", "--bump-revision=0"])
        assert differences(member, voter, WAIT_S) == []
        voter.client.put(b"key", b"one")
        with pytest.raises(WaitTimeout):
            differences(member, voter, 1.0)
        member.client.put(b"key", b"another")
        aging.execute(member, "INSERT INTO event VALUES (1)")
        aging.execute(member, "UPDATE bulk SET payload = replace(payload, '7', '8') WHERE id = 7")
        assert differences(member, voter, WAIT_S) == ["aged.bulk", "aged.event", "keys"]
