"""The ``none`` nemesis, which gives the baseline for availability."""

from __future__ import annotations

from typing import Any

from jepsen.nemesis.nemesis import Nemesis


class NoFault(Nemesis):
    """Injects no fault."""

    name = "none"

    def start(self) -> Any:
        return None
