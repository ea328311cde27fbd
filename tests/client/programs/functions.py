"""Python functions of each kind, which accept any SQL value, for programs that run on sqlite3 and on a cluster."""

from __future__ import annotations


def size(value):
    return len(repr(value))


def picky(value):
    """Return the value, but fail for 4."""
    if value == 4:
        raise ValueError(value)
    return value


def backwards(one, other):
    one, other = one[::-1], other[::-1]
    return (one < other) - (one > other)


class Total:
    """The sum of ``size`` over the rows of a group or a window."""

    def __init__(self):
        self._total = 0

    def step(self, value):
        self._total += size(value)

    def inverse(self, value):
        self._total -= size(value)

    def value(self):
        return self._total

    finalize = value


def register_functions(connection):
    connection.create_function("size", 1, size, deterministic=True)
    connection.create_function("picky", 1, picky)
    connection.create_aggregate("sizes_of", 1, Total)
    connection.create_window_function("total_of", 1, Total)
    connection.create_collation("backwards", backwards)
