"""The man pages and shell completions of a program that no package has installed."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer.layout import PACKAGE_PREFIX, Layout, Program
from dqlite_py.admin.installer.steps import Step, capture, delete, optional, write_file
from dqlite_py.lib.text_files import read_text
from dqlite_py.version import PRODUCT_VERSION

_COMPLETIONS: Final = {
    "bash": "bash-completion/completions/dqlite-py",
    "zsh": "zsh/site-functions/_dqlite-py",
    "fish": "fish/vendor_completions.d/dqlite-py.fish",
}


def _share(layout: Layout) -> Path:
    return layout.command_directory.parent / "share"


def installed_shells() -> tuple[str, ...]:
    """Return the shells on this machine for which there are completions."""
    return tuple(filter(shutil.which, _COMPLETIONS))


def write_help(layout: Layout, program: Program, shells: Iterable[str]) -> Iterator[Step]:
    """Yield the steps that write the files, or that remove those which would hide a package's own."""
    if program.prefix == PACKAGE_PREFIX:
        yield remove_help(layout)
        return
    pages = _share(layout) / "man/man1"

    def is_outdated(path: Path) -> bool:
        return not (path.exists() and f' {PRODUCT_VERSION}"' in read_text(pages / "dqlite-py.1"))

    for shell in shells:
        path = _share(layout) / _COMPLETIONS[shell]
        apply = partial(_write_completion, path, shell, program)
        yield optional(Step(f"write {path}", apply, is_needed=partial(is_outdated, path)))
    apply = partial(_write_pages, pages, program)  # this comes last, because it records the version
    yield optional(Step(f"write the man pages to {pages}", apply, is_needed=partial(is_outdated, pages)))


def _write_pages(directory: Path, program: Program) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    capture([program.command, "manual", str(directory)])


def _write_completion(path: Path, shell: str, program: Program) -> None:
    write_file(path, capture([program.command, "completion", shell]))


def remove_help(layout: Layout) -> Step:
    """Return the step that removes the files."""
    share = _share(layout)

    def files() -> list[Path]:
        completions = (share / name for name in _COMPLETIONS.values())
        return [*share.glob("man/man1/dqlite-py*.1"), *filter(Path.exists, completions)]

    action = f"remove the man pages and completions of dqlite-py in {share}"
    return optional(Step(action, lambda: delete(*files()), is_needed=lambda: bool(files())))
