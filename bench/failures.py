"""The error that a benchmark raises when it cannot produce a measurement."""

from __future__ import annotations


class CannotMeasure(Exception):
    """A tool is missing, a server failed, or a load got no responses; the message says which."""
