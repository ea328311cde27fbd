"""The ``member`` nemesis, which adds, removes and replaces members."""

from __future__ import annotations

from typing import Any

from jepsen.nemesis.nemesis import Nemesis
from jepsen.nodes.process import NotReady


class MemberChurn(Nemesis):
    """Adds a member and later removes one, or replaces a member with a new one."""

    name = "member"

    def start(self) -> Any:
        try:
            if self.random.random() < 0.5:
                return f"added {self.cluster.add().name}"
            gone = self.random.choice(self.cluster.names)
            return f"replaced {gone} by {self.cluster.replace(gone).name}"
        except NotReady as reason:
            return f"gave up: {str(reason)[:300]}"

    def stop(self) -> Any:
        if len(self.cluster.nodes) <= 3:
            return "as many as there should be"
        gone = self.random.choice(self.cluster.names)
        try:
            self.cluster.remove(gone)
        except NotReady as reason:
            return f"gave up: {str(reason)[:300]}"
        return f"removed {gone}"
