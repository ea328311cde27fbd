"""The types for the table of accepted differences."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from harness.products import OLDER_ETCD, VERSIONS, EtcdVersion
from tests.interop.differential.steps import Step


@dataclass(frozen=True)
class Mismatch:
    """One step to which the two servers responded differently, with both responses as plain values.

    ``has_future_watcher`` means that a watcher waits for a future revision. ``version`` is that of
    etcd.
    """

    step: Step
    ours: Any
    theirs: Any
    has_future_watcher: bool = False
    has_alarm: bool = False
    is_auth_enabled: bool = False
    version: EtcdVersion = OLDER_ETCD

    def is_error(self, side: Any, code: str = "", text: str = "") -> bool:
        """Return whether a response is an error with this code whose message contains ``text``."""
        return isinstance(side, dict) and "code" in side and code in ("", side["code"]) and text in side["text"]


@dataclass(frozen=True)
class AcceptedDifference:
    """One intentional difference from the etcd ``versions``.

    ``covers`` returns whether it explains a mismatch. With ``diverges``, the two stores differ
    afterwards, so the sequence ends there.
    """

    name: str
    calls: tuple[str, ...]
    etcd: str
    ours: str
    reason: str
    covers: Callable[[Mismatch], bool]
    diverges: bool = False
    versions: tuple[EtcdVersion, ...] = VERSIONS
