"""deploy/Containerfile, step by step, on machines whose roots stand for its two images.

They have this machine's Python instead of the one of `python:slim`. Layers, the registry and
`VOLUME` are left to a container engine.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from harness import REPOSITORY
from harness.processes import eventually
from tests.install.roots import PYTHON, SYSTEMD_MACHINES, SystemdMachine, roots, wheel_of_checkout, wheels
from tests.kit.requirements import requires

START_TIMEOUT_S = 120.0
Instruction = tuple[str, str]


def instructions() -> list[Instruction]:
    """Return the Containerfile's instructions, each as its keyword and its arguments."""
    text = (REPOSITORY / "deploy" / "Containerfile").read_text()
    lines = re.sub(r"\\\n\s*", "", re.sub(r"^#.*\n", "", text, flags=re.MULTILINE)).splitlines()
    return [(word, rest) for word, _, rest in (line.partition(" ") for line in lines if line)]


class Image:
    """A container image that is being built on one test machine."""

    def __init__(self, root: SystemdMachine) -> None:
        self.root = root
        self.environment: dict[str, str] = {}
        self.user, self.folder = "0:0", "/"
        self.entrypoint: list[str] = []
        self.command: list[str] = []

    def line(self, words: str) -> str:
        """Return the shell line that runs ``words`` as this image would run them."""
        path = f"PATH={PYTHON}/bin:/usr/bin:/bin; "
        variables = "".join(f"export {name}={value}; " for name, value in self.environment.items())
        user, group = self.user.split(":")
        become = f"setpriv --reuid={user} --regid={group} --clear-groups"
        return f"{path}{variables}cd {self.folder} && exec {become} sh -c {shlex.quote(words)}"


def build(found: list[SystemdMachine], context: Path) -> Image:
    """Carry out all instructions; return the last image."""
    stages: dict[str, Image] = {}
    image = Image(found[0])
    left = iter(found)
    for word, rest in instructions():
        match word:
            case "FROM":
                assert rest.startswith("${PYTHON}")
                image = Image(next(left))
                stages[rest.rpartition(" AS ")[2]] = image
            case "COPY":
                _copy(rest.split(), stages, image, context)
            case "RUN":
                image.root.check_output(image.line(rest))
            case "ENV":
                image.environment |= dict(one.split("=", 1) for one in rest.split())
            case "USER":
                image.user = rest
            case "WORKDIR":
                image.folder = rest
            case "ENTRYPOINT":
                image.entrypoint = json.loads(rest)
            case "CMD":
                image.command = json.loads(rest)
            case _:
                assert word in ("ARG", "VOLUME", "EXPOSE"), f"a new instruction: {word}"
    return image


def _copy(words: list[str], stages: dict[str, Image], image: Image, context: Path) -> None:
    *options, source, target = words
    there = image.root.path / target.strip("/")
    if options:
        (option,) = options
        copied = stages[option.removeprefix("--from=")].root.path / source.strip("/")
        shutil.copytree(copied, there, symlinks=True)
        return
    there.mkdir(parents=True)
    for file in context.glob(source):
        shutil.copy(file, there)


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(1200)  # pip is slow
def test_the_image_serves_as_its_own_user(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    packages = wheels()
    context = tmp_path / "context"
    wheel_of_checkout(packages, context)
    with roots(2, tmp_path / "machines") as found:
        image = build(found, context)
        server = image.root
        server.serve(image.line(shlex.join([*image.entrypoint, *image.command])))
        query_command = image.line("dqlite-py sql app --create -m csv -c 'SELECT 6 * 7'")
        eventually(lambda: server.run(query_command).stdout.split()[-1:] == ["42"], "an answer", START_TIMEOUT_S)
        kept = server.path / "data" / "member"
        assert {path.stat().st_uid for path in kept.rglob("*")} == {2379}
