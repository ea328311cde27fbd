"""Escapes for terminals."""

from dqlite_py.system.escaping import escape_controls as escape_controls
