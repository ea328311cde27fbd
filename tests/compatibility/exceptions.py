"""Recognizes the exceptions. Their one list, with the releases and the reasons, is a page of the manual."""

from __future__ import annotations

from functools import cache

from harness import REPOSITORY

PAGE = REPOSITORY / "docs" / "changed-results.md"

# The rows of the page that a generated input can meet. Any other divergence is a break.
RULES = {
    "Another client changes what a Django block has read": lambda one: (
        one.has("django", "outdated") and (one.has("conflict") or one.has("read", "consistent"))
    ),
    "Another client changes only what a Django block has not read yet": lambda one: one.has(
        "django", "read", "consistent"
    ),
    "`PRAGMA foreign_keys` in a transaction": lambda one: one.has("after foreign_keys in a transaction"),
    "Ctrl-C in the iterator of `executemany()`": lambda one: one.has("after Ctrl-C in a transaction"),
    "A CSV column has versions such as `1.3` and `1.30`": lambda one: one.has("versions", "two spellings", "TEXT"),
    "A CSV column whose name ends with `version` has a cell such as `3.10`": lambda one: one.has(
        "shortened version", "TEXT"
    ),
    "A CSV column has quantities such as `10` and `10.00`": lambda one: one.has("quantities", "two spellings", "REAL"),
    "A CSV column has codes such as `4.1` and `4.10`": lambda one: (
        one.has("codes", "two spellings") and (one.has("TEXT") or one.has("REAL", "notice"))
    ),
    "A script leaves a transaction open that has only read": lambda one: _now_exits_0(one) and one.has("open read"),
    "A script ends with `.quit` inside a transaction": lambda one: _now_exits_0(one) and one.has("open write", "quits"),
    "The first line of `snapshot restore` without `--revision` or `--until`": lambda one: (
        one.has("same after the first line") and ": Source: revision " in one.old.action
    ),
    "A restore of keys leaves other changes undone": lambda one: one.has("same without the changes left undone"),
}
# The rows that allow an action to cost more, by the fact that the action must have.
COST_RULES = {
    "A Django block queries a table that has changed since its first query": "changed table",
    "A Django block writes after a table that it has read has changed": "repeats reads",
}


def _now_exits_0(divergence):
    return (divergence.old.error, divergence.new.error) == (1, 0)


@cache
def listed():
    """Return the releases from which each situation on the page may differ."""
    rows = (line.removeprefix("| ").split(" | ") for line in PAGE.read_text().splitlines() if line.startswith("| "))
    return {situation: releases.split(", ") for situation, releases, _ in rows if situation != "Situation"}


def exception_for(divergence):
    """Return the situation on the page that allows a divergence, or None."""
    allowed = (name for name, rule in RULES.items() if divergence.release in listed()[name] and rule(divergence))
    return next(allowed, None)


def cost_exception_for(release, observation):
    """Return the situation on the page that allows an action to cost more than on a release, or None."""
    allowed = (name for name, fact in COST_RULES.items() if release in listed()[name] and fact in observation.facts)
    return next(allowed, None)
