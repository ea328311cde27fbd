"""Progress bars on standard error."""

from __future__ import annotations

import io
import sys
from typing import Any

import click


def progress_bar(length: int, label: str, *, wanted: bool = True, update_min_steps: int = 1) -> Any:
    """Return click's progress bar, which prints nothing unless ``wanted`` and on a terminal."""
    # click has the argument `hidden` only since 8.2.
    output = sys.stderr if wanted and sys.stderr.isatty() else io.StringIO()
    return click.progressbar(length=length, label=label, file=output, update_min_steps=update_min_steps)
