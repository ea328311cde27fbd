"""The errors that a benchmark raises instead of producing a measurement."""

from __future__ import annotations


class CannotMeasure(Exception):
    """A tool is missing, a server failed, or a load got no responses; the message says which."""


class Violation(Exception):
    """A server has broken a guarantee; the message says which."""
