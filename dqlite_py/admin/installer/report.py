"""The changes that one run has made or would make, for its summary and its JSON output."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass(slots=True)
class Report:
    """The effects of the steps so far."""

    changes: list[str] = field(default_factory=list)
    restarts: list[str] = field(default_factory=list)  # the units that were started or restarted
    warnings: list[str] = field(default_factory=list)
    planned_files: dict[str, str] = field(default_factory=dict)  # the content that a dry run would write, by path


_current: ContextVar[Report] = ContextVar("report")


def current_report() -> Report:
    """Return the report of the enclosing ``reporting`` block. Outside of one, the report is discarded."""
    return _current.get(Report())


@contextmanager
def reporting(*, as_json: bool, is_dry_run: bool) -> Iterator[None]:
    """Collect a report. With ``as_json``, it is the block's only standard output, and only if the block succeeds."""
    token = _current.set(report := Report())
    try:
        with output_on_standard_error() if as_json else nullcontext():
            yield
    finally:
        _current.reset(token)
    if as_json:
        lists = {"changes": report.changes, "restarts": report.restarts, "warnings": report.warnings}
        distinct = {name: list(dict.fromkeys(items)) for name, items in lists.items()}
        print(json.dumps({"changed": bool(report.changes), "dry_run": is_dry_run, **distinct}, indent=2), flush=True)


@contextmanager
def output_on_standard_error() -> Iterator[None]:
    """Redirect the standard output of this process and its children."""
    sys.stdout.flush()
    original = os.dup(1)
    os.dup2(2, 1)
    try:
        yield
    finally:
        sys.stdout.flush()
        os.dup2(original, 1)
        os.close(original)
