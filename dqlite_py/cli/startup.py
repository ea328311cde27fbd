"""Startup code shared by the entry point and the subcommands: garbage collector tuning for imports.

This module does not import click, so that a server can start without loading it.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

COMPLETION_ENV_VARIABLE = "_DQLITE_PY_COMPLETE"  # a shell sets this variable to request completions


@contextmanager
def relaxed_gc() -> Iterator[None]:
    """Run the garbage collector rarely during imports, which saves a tenth of the startup time."""
    usual = gc.get_threshold()
    gc.set_threshold(2_500, 1_000, 1_000)
    try:
        yield
    finally:
        gc.set_threshold(*usual)


def resume_gc() -> None:
    """Enable the garbage collector after a command's imports, and exempt the imported objects from it.

    Scanning them, which Python also does several times at exit, would take a fifth of a short command's time.
    """
    gc.freeze()
    gc.enable()
