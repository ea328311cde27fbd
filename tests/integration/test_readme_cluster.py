"""The README's cluster commands, from the first start to replacing a dead machine."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.kit.machines import Machine, Machines
from tests.kit.processes import REPOSITORY, eventually
from tests.kit.requirements import NETWORK_NAMESPACES, requires

pytestmark = pytest.mark.process

SECTION = re.compile(r"\n## A cluster\n(.*?)\n## ", re.DOTALL)


def commands() -> list[str]:
    """Return the code blocks of the README's cluster section, in order."""
    found = SECTION.search((REPOSITORY / "README.md").read_text())
    assert found is not None
    return re.findall(r"```\n(.*?)```", found.group(1), re.DOTALL)


def voters(machine: Machine, count: int) -> bool:
    """Return whether the cluster has ``count`` members, all of them voters."""
    done = machine.run("dqlite-py member list -o json --endpoints http://10.0.0.1:2379")
    members = json.loads(done.stdout or "[]")
    return len(members) == count and not any(one["learner"] for one in members)


def test_the_cluster_of_the_readme_survives_the_loss_of_a_machine(tmp_path: Path) -> None:
    requires(NETWORK_NAMESPACES)
    start, look, remove, grow = commands()

    def line(number: int) -> str:
        return start.replace("--name n1", f"--name n{number}")

    with Machines(4, tmp_path) as machines:
        first, second, third, fourth = machines.all
        for number in (3, 1, 2):
            machines.all[number - 1].serve(line(number))
        for machine in (first, second, third):
            machine.wait_for()
        looked = first.run(look)
        assert looked.returncode == 0, looked
        assert looked.stdout.endswith("OK\n")

        third.lose_disk()
        third.serve(line(3))
        assert "member remove" in third.ended()
        removed = first.run(remove)
        assert removed.returncode == 0, removed
        third.serve(line(3))
        third.wait_for()
        eventually(lambda: voters(first, 3), "three voters again")

        fourth.serve(grow)
        fourth.wait_for()
        eventually(lambda: voters(first, 4), "four voters")
        first.lose_disk()  # a founding member is as replaceable as the others
        first.serve(line(1))
        assert "member remove" in first.ended()
        got = second.run("etcdctl --endpoints 10.0.0.4:2379 get greeting")
        assert got.stdout == "greeting\nhello\n", got
