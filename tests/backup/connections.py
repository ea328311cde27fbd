"""Driver connections to the real servers of the backup tests."""

from __future__ import annotations

from typing import Any

import dqlite_py
from harness.processes import Cluster


def database(cluster: Cluster, name: str, **more: Any) -> Any:
    return dqlite_py.connect(f"dqlite://{cluster.endpoints[0]}/{name}", **more)
