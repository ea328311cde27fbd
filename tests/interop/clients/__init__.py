"""Tests with real clients, and the sources of the programs that tests build."""

from __future__ import annotations

from pathlib import Path

INTEROP = Path(__file__).resolve().parent
