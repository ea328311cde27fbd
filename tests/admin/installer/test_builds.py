"""Every kind of build has every feature, and fails without the security updates."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.pin_requirements import features
from harness import REPOSITORY
from tests.admin.installer.packages import PACKAGE_TOOLS, deb_of_checkout, package_of_checkout
from tests.admin.installer.podman import CONTAINERS, IMAGE, LIMITS, podman_with_base, podman_with_image
from tests.admin.installer.roots import all_wheels, wheel_of_checkout
from tests.kit.requirements import program, requires

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.timeout(3600)]

PROBE = Path(__file__).with_name("features.py")
Words = list[str | Path]


def run(*words: str | Path) -> str:
    return subprocess.check_output(words, cwd=REPOSITORY, text=True)


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The program's directory in the .deb."""
    requires(*PACKAGE_TOOLS)
    root = tmp_path_factory.mktemp("deb")
    run("dpkg", "--extract", deb_of_checkout(), root)
    return root / "usr/lib/dqlite-py"


# Each of the next fixtures returns the command that runs PROBE for one kind of build.
@pytest.fixture
def deb(tree: Path) -> Words:
    return [sys.executable, "-I", PROBE, tree / "bin/dqlite-py"]


@pytest.fixture
def rpm(tmp_path: Path) -> Words:
    requires(*PACKAGE_TOOLS, program("rpm2archive", "rpm"))
    run("sh", "-c", 'rpm2archive - <"$0" | tar -xz -C "$1"', package_of_checkout("rpm"), tmp_path)
    return [sys.executable, "-I", PROBE, tmp_path / "usr/lib/dqlite-py/bin/dqlite-py"]


@pytest.fixture
def single_file(tree: Path, tmp_path: Path) -> Words:
    run("sh", "deploy/onefile/pack.sh", tree, tmp_path)
    return [sys.executable, "-I", PROBE, *tmp_path.glob("dqlite-py-*")]


@pytest.fixture
def wheel(tmp_path: Path) -> Words:
    built, prefix = wheel_of_checkout(all_wheels(), tmp_path / "built"), tmp_path / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", prefix)
    options = "--no-compile", "--no-index", f"--find-links={all_wheels()}"
    run(sys.executable, "-m", "pip", f"--python={prefix}", "install", *options, f"{built}[all]")
    return [sys.executable, "-I", PROBE, prefix / "bin/dqlite-py"]


@pytest.fixture
def image() -> Iterator[Words]:
    with podman_with_image() as podman:
        options = "--pull=never", "--network=none", "--read-only", *LIMITS, f"--volume={PROBE}:/probe.py:ro"
        yield [*podman.command, "run", *options, "--entrypoint=python3", IMAGE, "/probe.py", "dqlite-py"]


@pytest.mark.parametrize("kind", ["wheel", "single_file", "deb", "rpm", "image"])
def test_every_feature_works(kind: str, request: pytest.FixtureRequest) -> None:
    assert run(*request.getfixturevalue(kind), *features()).split() == features()


def test_botocore_has_the_model_of_every_service_that_provides_credentials(tree: Path) -> None:
    botocore = tree / "lib/python3/dist-packages/botocore"
    source = "".join((botocore / name).read_text() for name in ("credentials.py", "tokens.py"))
    services = set(re.findall(r"""(?:client_creator|create_\w*client)\(\s*(?:[\w.]+,\s*)?['"]([\w-]+)""", source))
    assert {"sts", "sso-oidc"} <= services <= {path.name for path in (botocore / "data").iterdir()}


def test_the_packages_are_not_built_without_the_security_archive(tmp_path: Path) -> None:
    requires(program("apt-get", "apt"))
    (tmp_path / "apt.conf").write_text('Acquire::Retries "0"; Acquire::http::Proxy::127.0.0.1 "DIRECT";')
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        mirror = f"http://127.0.0.1:{closed.getsockname()[1]}"
        environment = os.environ | {"DEBIAN_SECURITY_MIRROR": mirror, "APT_CONFIG": str(tmp_path / "apt.conf")}
        words = ["sh", "deploy/onefile/runtime.sh", sys.executable, "x86_64", str(tmp_path / "tree")]
        done = subprocess.run(words, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "DEBIAN_SECURITY_MIRROR" in done.stderr


def test_the_image_is_not_built_without_the_updates() -> None:
    requires(*CONTAINERS)
    with podman_with_base() as podman, pytest.raises(AssertionError, match="Failed to fetch"):
        podman.build_image(apt_sources="deb http://127.0.0.1/debian-security stable-security main\n")
