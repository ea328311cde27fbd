"""Installation of the program's dependencies with pip, in the versions that it pins."""

from __future__ import annotations

import filecmp
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import dqlite_py
from dqlite_py.admin.installer.layout import Program
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import Step, run, say
from dqlite_py.errors import StartRefused

UNPINNED_ADVICE: Final = "if these versions are not available for this machine, set INSTALL_DQLITE_PY_UNPINNED=true"
_PINS: Final = Path(dqlite_py.__file__).parent / "requirements"
_UNPINNED_VARIABLE: Final = "INSTALL_DQLITE_PY_UNPINNED"
_COMPILE_VARIABLE: Final = "INSTALL_DQLITE_PY_COMPILE"
_NO_DISTRIBUTION: Final = re.compile(r"No matching distribution found for ([^\s;]+)")
_INDEX_FAILURE: Final = re.compile(r"Retrying|Could not fetch|40[13] Error")  # pip then finds no distribution either


@dataclass(frozen=True, slots=True)
class Extra:
    """An optional dependency, with its group and bounds in pyproject.toml."""

    group: str
    module: str
    requirement: str
    purpose: str


S3: Final = Extra("s3", "boto3", "boto3>=1.36", "backups to S3")
ENCRYPTION: Final = Extra("encryption", "pyrage", "pyrage>=1.3", "encrypted backups")
REGEXP: Final = Extra("regexp", "re2", "google-re2>=1.1", "queries with REGEXP")
EXTRAS: Final = (S3, ENCRYPTION, REGEXP)


def is_pinned(environment: Mapping[str, str]) -> bool:
    """Return whether pip must install the pinned versions and check their hashes."""
    return environment.get(_UNPINNED_VARIABLE) != "true"


def pip_install(program: Program) -> list[str]:
    """Return the beginning of the command that installs packages into ``program``."""
    return [program.python, "-I", "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]


def pinned(group: str) -> list[str]:
    """Return pip's arguments for one file of dqlite_py/requirements."""
    return ["--require-hashes", "--requirement", str(_PINS / f"{group}.txt")]


def install_wheels(program: Program, arguments: Sequence[str], environment: Mapping[str, str], failure: str) -> Step:
    """Return the step that installs dependencies with pip, which compiles none unless the operator allows it.

    The step raises StartRefused with ``failure``, and names the package if a missing wheel is the cause.
    """
    if environment.get(_COMPILE_VARIABLE) == "true":
        return run(*pip_install(program), *arguments, failure=failure)
    words = [*pip_install(program), "--only-binary=:all:", *arguments]
    return Step(f"run {shlex.join(words)}", partial(_run_pip, program, words, failure))


def _run_pip(program: Program, words: Sequence[str], failure: str) -> None:
    done = subprocess.run(  # noqa: S603
        words, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, errors="replace", check=False
    )
    sys.stderr.write(done.stderr)
    if not done.returncode:
        return
    if (missing := _NO_DISTRIBUTION.search(done.stderr)) and not _INDEX_FAILURE.search(done.stderr):
        failure += (
            f". pip finds no wheel of {missing[1]} for {program.interpreter} on {os.uname().machine}. If that Python "
            "is very new, install an earlier one with its venv module, and repeat the command. Otherwise use a package "
            f"or the single file, or install C and Rust compilers and set {_COMPILE_VARIABLE}=true"
        )
        if "--require-hashes" in words:
            failure += f". If your index lacks only this version, set {_UNPINNED_VARIABLE}=true"
    raise StartRefused(reason=failure)


def find_modules(program: Program, *modules: str) -> frozenset[str]:
    """Return those of the top-level ``modules`` that ``program`` has; none if it does not exist."""
    if not os.path.exists(program.python):
        return frozenset()
    code = "import importlib.util as u, sys; print(*filter(u.find_spec, sys.argv[1:]))"
    done = subprocess.run([program.python, "-I", "-c", code, *modules], capture_output=True, text=True, check=False)  # noqa: S603
    return frozenset(done.stdout.split())


def has_other_code(program: Program) -> bool:
    """Return whether this process runs from a source whose modules differ from those installed in ``program``."""
    own = Path(dqlite_py.__file__).parent
    installed = next(program.prefix.glob("lib/*/*-packages/dqlite_py/cli"), own / "cli").parent
    names = [path.relative_to(own) for path in own.rglob("*.py")] if installed != own else []
    return any(filecmp.cmpfiles(own, installed, names, shallow=False)[1:])


def install_extra(program: Program, extra: Extra, environment: Mapping[str, str]) -> Step:
    """Return the step that installs or updates an extra. Only the one for REGEXP may fail."""
    arguments = pinned(extra.group) if is_pinned(environment) else [extra.requirement]
    if extra is REGEXP:  # it is not available for Alpine or 32-bit machines
        words = [*pip_install(program), *arguments, "--only-binary", "google-re2"]
        return Step(run(*words).description, partial(_try_to_install_regexp, words), is_change=False)
    failure = (
        f"{extra.purpose} need the package {extra.module}, and pip cannot install it in {program.prefix}; "
        "the service's settings were not changed"
    )
    return install_wheels(program, arguments, environment, failure)


def _try_to_install_regexp(words: list[str]) -> None:
    if subprocess.run(words, capture_output=True, check=False).returncode:  # noqa: S603
        say("Cannot install google-re2 on this machine, so the SQL operator REGEXP is unavailable.")


def missing_extras(settings: Settings, modules: Collection[str], *, with_regexp: bool = False) -> list[Extra]:
    """Return the extras that the settings need, and whose module is not among ``modules``."""
    needs = {
        S3: bool(settings.values.buckets),
        ENCRYPTION: bool({*settings.configured.values("snapshot-recipients", "restore-identity")} - {"none"}),
        REGEXP: with_regexp,
    }
    return [extra for extra, is_needed in needs.items() if is_needed and extra.module not in modules]
