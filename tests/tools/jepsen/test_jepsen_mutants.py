"""Recorded histories of real runs are valid, and mutations of them are detected.

Each mutation is applied at many places in each history. Every mutation must be detected where the
checker can decide. Where another order may explain the corrupted response, the test states a
minimum detection rate.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import pytest

from jepsen.checkers.atomicity import check_atomicity
from jepsen.checkers.isolation import group_transactions
from jepsen.checkers.leases import check_leases
from jepsen.checkers.linearizable import check_membership, check_registers
from jepsen.checkers.list_append import check_list_append
from jepsen.checkers.locks import check_locks
from jepsen.checkers.permissions import check_permissions
from jepsen.checkers.prefix import check_prefix
from jepsen.checkers.read_write import check_read_write
from jepsen.checkers.result import Result
from jepsen.checkers.set_full import check_sets
from jepsen.checkers.watches import check_watches
from jepsen.checkers.whole_store import check_store
from jepsen.history import Event, Operation, pair_events
from jepsen.workloads.driver_large import SMALL_ROWS
from tests.tools.jepsen.mutations import (
    Mutation,
    dropped_response,
    inverted_authorization,
    lost_element,
    open_fence,
    recorded_history,
    refused_write,
    repeated_response,
    revived_element,
    shut_fence,
    stale_read,
    swapped_responses,
    torn_transaction,
    vanished_key,
)

TRIES = 12
Check = Callable[[Sequence[Operation]], Result]
CHECKS: dict[str, Check] = {
    "register": check_registers,
    "kv": check_store,
    "set": check_sets,
    "append": check_list_append,
    "wr": check_read_write,
    "watch": check_watches,
    "lease": check_leases,
    "membership": check_membership,
    "lock": check_locks,
    "auth": check_permissions,
    "driver-append": lambda operations: check_list_append(group_transactions(operations)),
    "driver-large": lambda operations: check_atomicity(operations, rows=SMALL_ROWS),
}


@pytest.mark.parametrize("workload", CHECKS)
def test_the_history_of_a_real_run_passes(workload: str) -> None:
    result = CHECKS[workload](pair_events(recorded_history(workload)))
    assert result.valid is True, result
    assert result.operations > 50


@pytest.mark.parametrize(
    ("workload", "mutation", "least_rate"),
    [
        ("register", stale_read, 1.0),
        ("kv", stale_read, 1.0),
        ("kv", refused_write, 1.0),
        ("set", stale_read, 1.0),
        ("set", lost_element, 1.0),
        ("append", stale_read, 1.0),
        ("append", refused_write, 1.0),
        ("wr", stale_read, 1.0),
        ("wr", refused_write, 1.0),
        ("watch", dropped_response, 1.0),
        ("watch", swapped_responses, 1.0),
        ("watch", repeated_response, 1.0),
        ("watch", refused_write, 1.0),
        ("lease", vanished_key, 1.0),
        ("membership", stale_read, 0.9),
        ("lock", open_fence, 1.0),
        ("lock", shut_fence, 0.8),
        ("auth", inverted_authorization, 0.8),
        ("driver-append", stale_read, 1.0),
        ("driver-append", refused_write, 1.0),
        ("driver-large", torn_transaction, 1.0),
    ],
)
def test_mutations_of_a_real_history_are_detected(workload: str, mutation: Mutation, least_rate: float) -> None:
    events = recorded_history(workload)
    found = [_found(workload, mutation, events, seed) for seed in range(TRIES)]
    assert sum(found) / TRIES >= least_rate, f"seeds {[s for s, f in enumerate(found) if not f]}"


def test_mutations_of_a_recovery_history_are_detected() -> None:
    events = recorded_history("prefix")
    assert check_prefix(pair_events(events), events).valid is True
    for mutation in (lost_element, revived_element):
        for seed in range(TRIES):
            spoilt = mutation(random.Random(seed), events)
            assert spoilt is not None
            assert check_prefix(pair_events(spoilt), spoilt).valid is False, (mutation, seed)


def _found(workload: str, mutation: Mutation, events: list[Event], seed: int) -> bool:
    spoilt = mutation(random.Random(seed), events)
    assert spoilt is not None, "the history has no place for this mutation"
    return CHECKS[workload](pair_events(spoilt)).valid is False
