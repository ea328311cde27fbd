"""The version includes the commit, for every kind of Git checkout."""

from __future__ import annotations

import subprocess
from pathlib import Path

from dqlite_py.version import RELEASE, installed_version, source_version
from tests.kit.requirements import require_program


def git(folder: Path, *arguments: str) -> str:
    identity = ("-c", "user.name=n", "-c", "user.email=e", "-c", "init.defaultBranch=trunk")
    done = subprocess.run(["git", *identity, *arguments], cwd=folder, check=True, capture_output=True, text=True)
    return done.stdout.strip()


def test_a_checkout_has_its_commit_in_its_version(tmp_path: Path) -> None:
    require_program("git", "git")
    source = tmp_path / "source"
    source.mkdir()
    (source / "pyproject.toml").write_text('[project]\nname = "dqlite_py"\n')
    assert source_version(source) == RELEASE  # an archive
    git(source, "init")
    assert source_version(source) == RELEASE  # nothing is committed yet
    git(source, "add", ".")
    git(source, "commit", "-m", "one")
    first = f"{RELEASE}+g{git(source, 'rev-parse', 'HEAD')[:7]}"
    assert source_version(source) == first
    git(source, "pack-refs", "--all")
    assert source_version(source) == first
    git(source, "worktree", "add", "-b", "other", str(tmp_path / "other"))
    assert source_version(tmp_path / "other") == first
    git(source, "commit", "--allow-empty", "-m", "two")
    assert source_version(tmp_path / "other") == first != source_version(source)
    git(source, "checkout", "--detach", "other")
    assert source_version(source) == first


def test_a_vendored_copy_does_not_use_the_commit_of_its_host_project(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "HEAD").write_text("0" * 40)
    assert source_version(tmp_path) == RELEASE


def test_an_installed_package_has_the_version_of_its_dist_info(tmp_path: Path) -> None:
    assert installed_version(tmp_path) == RELEASE == installed_version(tmp_path / "away")
    (tmp_path / "dqlite_py-0.1.0+g907b57e.dist-info").mkdir()
    assert installed_version(tmp_path) == "0.1.0+g907b57e"
