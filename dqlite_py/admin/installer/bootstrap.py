"""The part of install.sh that puts the program into /opt/dqlite-py and then runs ``service install``.

It runs from the source, before any dependency is installed. Everything that it imports at the top
level must therefore need only the standard library.
"""

from __future__ import annotations

import os
import site
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path

from dqlite_py.admin.installer import operations
from dqlite_py.admin.installer.arguments import USAGE, command_name, parse_install
from dqlite_py.admin.installer.dependencies import (
    EXTRAS,
    UNPINNED_ADVICE,
    find_modules,
    install_extra,
    install_wheels,
    is_pinned,
    pinned,
    pip_install,
)
from dqlite_py.admin.installer.layout import SCRIPT_PREFIX, Program, require_root
from dqlite_py.admin.installer.report import output_on_standard_error
from dqlite_py.admin.installer.steps import Step, carry_out, execute, remove, run, say
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.go_flags import WrongFlag
from dqlite_py.lib.system.secret_arguments import hide_secrets_from_process_list
from dqlite_py.server.failures import describe_failure


def main(arguments: Sequence[str]) -> str | None:
    """Run the installation, and return an error message if it fails.

    The first argument is pip's requirement for the program. It is empty if the program is already
    installed, or if this is an unpacked single file. The others are those of ``service install``.
    """
    hide_secrets_from_process_list()
    package, *words = arguments
    try:
        _install(package, words)
    except KeyboardInterrupt:
        return "install.sh: interrupted; repeat the command to complete the installation"
    except DqliteError as error:
        return f"install.sh: {describe_failure(error)}"
    except (WrongFlag, OSError) as error:
        return f"install.sh: {error}"
    return None


def _install(package: str, words: Sequence[str]) -> None:
    request = parse_install(words, os.environ)
    if request.wants_help:
        say(USAGE.format(me=command_name(os.environ)))
        return
    if installed := os.environ.get("INSTALL_DQLITE_PY_PROGRAM"):
        operations.install(request, Program(Path(installed).absolute()))
        return
    program = Program(SCRIPT_PREFIX)
    if package and sys.prefix == sys.base_prefix:
        # The distribution's packages can be too old, as Debian 12's cryptography is. Only its PyYAML is used,
        # so that a first installation can check the configuration files before it changes anything.
        with suppress(ImportError):
            import yaml  # noqa: F401
        sys.path[:] = [directory for directory in sys.path if directory not in site.getsitepackages()]
    # An earlier installation has the packages that read a configuration file.
    sys.path.append(sysconfig.get_path("purelib", "venv", {"base": str(SCRIPT_PREFIX)}))
    with suppress(ImportError):  # the installed program checks again
        operations.check_install(request, program)
    if not request.is_dry_run:
        require_root()
    with output_on_standard_error() if request.wants_json else nullcontext():
        say(f"Installing {request.source or package.removesuffix('[speed]')} in {program.prefix}")
        carry_out(_pip_steps(program, package) if package else _bundle_steps(program), is_dry_run=request.is_dry_run)
    if not request.is_dry_run:
        environment = os.environ | {"INSTALL_DQLITE_PY_PROGRAM": str(program.prefix)}
        command = [program.python, "-I", "-m", "dqlite_py.cli.installer.bootstrap", "", *words]
        os.execve(program.python, command, environment)  # noqa: S606
    try:
        operations.install(request, program, is_bundle=not package)
    except ImportError as error:
        if request.wants_json:
            raise StartRefused(reason=f"only the installed program can list the changes ({error})") from None
        say(f"The remaining steps depend on files that only the installed program can read ({error}).")


def _bundle_steps(program: Program) -> Iterator[Step]:
    yield remove(program.prefix)
    yield Step(f"move the unpacked program to {program.prefix}", partial(os.rename, sys.prefix, program.prefix))


def _pip_steps(program: Program, package: str) -> Iterator[Step]:
    # After a failed first installation, click is missing, and the next attempt may use another Python.
    required = ("click", "dqlite_py", "pip")
    pip, modules = pip_install(program), find_modules(program, *required, *(one.module for one in EXTRAS))
    if not modules.issuperset(required):
        # Run through a link, or from another virtual environment, Python would not find its library.
        yield run(os.path.realpath(sys.executable), "-I", "-m", "venv", "--clear", str(program.prefix))
    if not is_pinned(os.environ):
        yield run(*pip, "--force-reinstall", "--no-deps", package)
        yield install_wheels(program, [package], os.environ, "pip cannot install the dependencies")
        return
    # The dependencies come first, so that a refused download leaves the program as it was.
    failure = "pip cannot install the pinned dependencies"
    yield install_wheels(program, pinned("runtime"), os.environ, failure)
    yield from (install_extra(program, extra, os.environ) for extra in EXTRAS if extra.module in modules)
    words = [*pip, "--force-reinstall", "--no-deps", "--no-build-isolation", package]
    if package.removesuffix("[speed]").endswith(".whl"):
        yield run(*words)
    else:
        yield Step(f"{run(*words).description}\n    with the pinned build tools", partial(_build, pip, words))


def _build(pip: Sequence[str], words: Sequence[str]) -> None:
    with tempfile.TemporaryDirectory() as tools:
        failure = f"pip cannot install the pinned build tools; {UNPINNED_ADVICE}"
        execute([*pip, "--target", tools, *pinned("build")], failure)
        execute(words, environment=os.environ | {"PYTHONPATH": tools})  # for the build backend's process
