"""`make release`, its scripts, and the workflow that runs it."""

from __future__ import annotations

import io
import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
import yaml

from dqlite_py.version import RELEASE
from harness import REPOSITORY
from harness.toolchains import BUILD_TIMEOUT_S, conda_programs
from tests.admin.installer.chart import helm_program
from tests.admin.installer.packages import PACKAGE_TOOLS
from tests.admin.installer.podman import CONTAINERS, podman_with_base
from tests.kit.requirements import require_program, requires

WORKFLOW = REPOSITORY / ".github/workflows/release.yml"
TOOLS = str(Path(sys.executable).parent)
# The names that dpkg and rpm use for each architecture, and its number in an ELF header.
ARCHITECTURES = {
    "x86_64": ("amd64", "x86_64", 62),
    "aarch64": ("arm64", "aarch64", 183),
    "armv7l": ("armhf", "armv7hl", 40),
}


def test_actionlint_accepts_the_workflow(may_build: bool) -> None:
    installed = shutil.which("actionlint")
    actionlint = installed or conda_programs("actionlint", "1.7.12", build=may_build) / "actionlint"
    shellcheck = require_program("shellcheck", "shellcheck", also_in=[TOOLS])
    done = subprocess.run(
        [actionlint, f"-shellcheck={shellcheck}", WORKFLOW], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.parametrize(("tag", "exit_code"), [(f"v{RELEASE}", 0), ("v0.0.1", 1)])
def test_the_workflow_builds_only_the_version_that_the_tag_names(tag: str, exit_code: int) -> None:
    steps = yaml.safe_load(WORKFLOW.read_text())["jobs"]["build"]["steps"]
    (script,) = (step["run"] for step in steps if "GITHUB_REF_NAME" in step.get("run", ""))
    variables = {"GITHUB_REF_NAME": tag, "PATH": f"{TOOLS}:{os.environ['PATH']}"}
    done = subprocess.run(["bash", "-e", "-c", script], cwd=REPOSITORY, env=variables, capture_output=True, check=False)
    assert done.returncode == exit_code, done


def test_shellcheck_accepts_the_build_scripts() -> None:
    shellcheck = require_program("shellcheck", "shellcheck", also_in=[TOOLS])
    scripts = sorted(REPOSITORY.glob("deploy/**/*.sh"))
    done = subprocess.run([shellcheck, *scripts], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "")


def test_a_release_names_all_missing_tools_before_it_builds_anything(tmp_path: Path) -> None:
    command = ["/bin/sh", "deploy/release.sh", sys.executable, str(tmp_path / "dist"), "x86_64"]
    done = subprocess.run(
        command, cwd=REPOSITORY, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert "go helm podman syft" in done.stderr
    assert list(tmp_path.iterdir()) == []


def components(bill: Path) -> dict[str, str]:
    """Return the package URL of each component of a bill of materials, by its name."""
    return {one["name"]: one.get("purl", "") for one in json.loads(bill.read_text())["components"]}


def output(*words: str | Path, cwd: Path = REPOSITORY) -> str:
    return subprocess.check_output(words, cwd=cwd, text=True)


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a release for all architectures, with an image whose base is not from a registry."""
    requires(*PACKAGE_TOOLS, *CONTAINERS)
    folder = tmp_path_factory.mktemp("release")
    tools = [helm_program().parent, conda_programs("syft", "1.44.0", build=True)]
    with podman_with_base() as podman:
        variables = {
            "PATH": os.pathsep.join([*map(str, tools), os.environ["PATH"]]),
            "PODMAN": " ".join(podman.command),
            "IMAGE_OPTIONS": " ".join(podman.build_options()),
        }
        command = ["sh", "deploy/release.sh", sys.executable, folder, *ARCHITECTURES]
        subprocess.run(command, cwd=REPOSITORY, env=os.environ | variables, check=True, timeout=BUILD_TIMEOUT_S)
    return folder


def version_of(release: Path) -> str:
    (wheel,) = release.glob("*.whl")
    return wheel.name.split("-")[1]


@pytest.mark.long
def test_the_checksums_cover_every_file_of_a_release(release: Path) -> None:
    verified = output("sha256sum", "--check", "SHA256SUMS", cwd=release).splitlines()
    assert {*verified} == {f"{path.name}: OK" for path in release.iterdir() if path.name != "SHA256SUMS"}


@pytest.mark.long
@pytest.mark.parametrize("machine", ARCHITECTURES)
def test_a_release_has_packages_and_a_bill_of_materials_for_each_architecture(release: Path, machine: str) -> None:
    debian_name, rpm_name, elf_machine = ARCHITECTURES[machine]
    version = version_of(release)
    package_version = version.replace(".dev", "~dev")
    deb = release / f"dqlite-py_{package_version}_{debian_name}.deb"
    fields = output("dpkg-deb", "--field", deb, "Architecture", "Version", "Depends")
    assert fields == f"Architecture: {debian_name}\nVersion: {package_version}\n"
    with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(["dpkg-deb", "--fsys-tarfile", deb]))) as files:
        interpreter = files.extractfile("./usr/lib/dqlite-py/lib/interpreter")
        assert interpreter is not None
        assert interpreter.read(20)[18] == elf_machine
    rpm = release / f"dqlite-py-{package_version}-1.{rpm_name}.rpm"
    query = [require_program("rpm", "rpm"), f"--dbpath={release.parent}/rpmdb", "--query", "--package", rpm]
    assert output(*query, "--queryformat=%{ARCH} %{VERSION}") == f"{rpm_name} {package_version}"
    assert os.access(release / f"dqlite-py-{machine}", os.X_OK)
    bill = components(release / f"dqlite-py-{version}-{machine}.cdx.json")
    assert bill["libc6"].startswith("pkg:deb/debian/libc6@") and f"arch={debian_name}" in bill["libc6"]
    assert {"apsw", "boto3", "dqlite-py", "grpcio"} <= bill.keys()


@pytest.mark.long
def test_the_chart_of_a_release_names_its_image(release: Path) -> None:
    image = f"dqlite-py-{version_of(release)}-image-{platform.machine()}"
    (manifest,) = json.loads(output("tar", "-xOf", release / f"{image}.tar", "index.json"))["manifests"]
    name = manifest["annotations"]["org.opencontainers.image.ref.name"].removeprefix("localhost/")
    (chart,) = release.glob("*.tgz")
    assert name in output(helm_program(), "template", "--set=image.repository=dqlite-py", chart)
    assert {"apsw", "dqlite-py", "libc6"} <= components(release / f"{image}.cdx.json").keys()
