"""The recovery procedures in random orders and under faults, on a model of the machines."""

from __future__ import annotations

from itertools import count
from random import Random

import pytest

from dqlite_py.admin.recovery.decisions import Operation
from dqlite_py.errors import StartRefused
from tests.cli.recovery_model import Command, Killed, Node, Unit, World

FAULTS = (Killed, KeyboardInterrupt, OSError)


def dismiss_old_members(world: World) -> None:
    """Stop each member that dials a server which has replaced its cluster."""
    for node in world.nodes.values():
        if node.is_up and any(
            one.is_up and not one.server and node.cluster_id in one.former for one in world.others(node)
        ):
            node.service.runs = False


def step(world: World, node: Node, fault: type[BaseException] | None = None) -> None:
    if node.is_busy:
        node.command.step(fault)
    dismiss_old_members(world)
    assert len(world.serving() & world.confirmed) <= 1, "two clusters serve"


def settle(world: World) -> None:
    while busy := [node for node in world.nodes.values() if node.is_busy]:
        for node in busy:
            step(world, node)


def type_command(world: World, node: Node, operation: Operation, argument: str = "") -> Command:
    """Run a command until it waits or ends."""
    command = Command(world, node, operation, argument)
    while node.is_busy and not command.waits:
        step(world, node)
    return command


def assert_one_whole_cluster(world: World) -> None:
    (cluster_id,) = world.serving()
    for node in world.nodes.values():
        assert (node.cluster_id, node.service, node.k3s, node.progress) == (cluster_id, Unit(), Unit(), None)


def act_at_random(world: World, random: Random) -> None:
    node, chance = random.choice([*world.nodes.values()]), random.random()
    if chance < 0.005:
        step(world, node, Killed)
        node.boot()
    elif node.is_busy:
        for _ in range(random.choice([1, 1, 1, 12])):
            step(world, node, random.choice(FAULTS) if random.random() < 0.02 else None)
    elif node.is_on and chance < 0.25:
        # A second recovery makes the recovered server unreachable, which the manual names as the limit.
        is_recovered = node.cluster_id in world.confirmed - {1}
        if is_recovered or random.random() < 0.6:
            Command(world, node, Operation.REJOIN, random.choice([*world.nodes]))
        elif random.random() < 0.3:
            Command(world, node, Operation.RESET)
        else:
            Command(world, node, Operation.RESTORE, random.choice(["good", "good", "other", "damaged"]))
    step(world, node)


@pytest.mark.parametrize("seed", range(4))
def test_no_order_of_commands_and_faults_leaves_two_clusters_serving(seed: int) -> None:
    random, created = Random(seed), set()
    for _ in range(60):
        world = World(random.choice([2, 3, 3, 5]))
        for node in random.sample([*world.nodes.values()], random.randrange(len(world.nodes))):
            node.is_on = False
        for _ in range(random.randrange(200)):
            act_at_random(world, random)
        settle(world)
        for node in world.nodes.values():
            node.boot()
            if node.progress:  # the operator repeats each unfinished command
                operation, request = node.progress.operation, node.progress.request
                Command(world, node, operation, node.server or "n1" if operation is Operation.REJOIN else request)
        settle(world)
        dismiss_old_members(world)
        assert len(world.serving()) <= 1
        created.add(len(world.members) > 1)
    assert len(created) == 2, "some runs must end with a recovery, and some without"


@pytest.mark.sampled
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_rollback_that_is_interrupted_at_any_step_restores_once(name: str, fault: type[BaseException]) -> None:
    for steps in count():
        world, remaining = World(3), steps
        first = world.nodes["n1"]
        for _ in range(200):
            for node in world.nodes.values():
                if not node.is_busy and not (node.command and node.command.outcome == "done"):
                    Command(world, node, Operation.RESTORE if node is first else Operation.REJOIN, "n1")
                remaining -= node.name == name and node.is_busy
                is_hit = node.name == name and node.is_busy and remaining == -1
                step(world, node, fault if is_hit else None)
                if is_hit and fault is Killed:
                    node.boot()
        assert_one_whole_cluster(world)
        assert [*world.members] == [1, 2]
        if remaining >= 0:
            return


def test_all_machines_return_to_the_old_cluster_if_one_is_forgotten() -> None:
    world = World(3)
    restore = type_command(world, world.nodes["n1"], Operation.RESTORE)
    while restore.waits < 30:
        restore.step()
    rejoin = type_command(world, world.nodes["n2"], Operation.REJOIN, "n1")
    assert not world.serving()
    settle(world)
    assert [type(one.outcome) for one in (restore, rejoin)] == [StartRefused] * 2
    assert_one_whole_cluster(world)
    assert world.serving() == {1}


def test_an_early_rejoin_does_not_hide_a_healthy_majority_from_a_reset() -> None:
    world = World(3)
    first, *others = world.nodes.values()
    reset = Command(world, first, Operation.RESET)
    while not first.announcement:
        reset.step()
    for node in others:
        type_command(world, node, Operation.REJOIN, "n1")
    settle(world)
    assert_one_whole_cluster(world)
    assert world.serving() == {1}


def test_the_later_of_two_restores_that_missed_each_other_stops_and_rejoins() -> None:
    world = World(2)
    first, second = world.nodes.values()
    second.service.runs = False
    slow = Command(world, first, Operation.RESTORE)
    while first.cluster_id == 1 or first.announcement:
        slow.step()
    assert type_command(world, second, Operation.RESTORE).outcome == "done"
    settle(world)
    assert "rejoin n2" in slow.outcome.reason
    assert world.serving() == {second.cluster_id}
    type_command(world, first, Operation.REJOIN, "n2")
    assert_one_whole_cluster(world)


def test_a_recovered_server_does_not_rejoin_the_cluster_that_it_replaced() -> None:
    world = World(2)
    first, second = world.nodes.values()
    second.is_on = False
    type_command(world, first, Operation.RESET)
    second.boot()
    rejoin = Command(world, first, Operation.REJOIN, "n2")
    while first.is_busy:
        rejoin.step()
    assert (type(rejoin.outcome), first.cluster_id, first.service) == (StartRefused, 2, Unit())
