"""A ``ReplicaEnv`` for unit tests of a single replica component."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from dqlite_py.replica.core.counters import ReplicaCounters
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.read_index import AppliedIndex


def partial_env(**given: Any) -> ReplicaEnv:
    """Return an environment for member 1 with default limits. Seams that are not given are None."""
    values: dict[str, Any] = dict.fromkeys(field.name for field in fields(ReplicaEnv) if field.init)
    values.update(member_id=1, limits=ReplicaLimits(), applied=AppliedIndex(0), counters=ReplicaCounters())
    return ReplicaEnv(**values | given)
