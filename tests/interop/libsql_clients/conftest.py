from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.machines import Machines
from tests.docs.pages import PAGE_REQUIREMENTS
from tests.interop.libsql_clients.deployment import HAPROXY
from tests.kit.requirements import requires


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """Three machines for members, one for the balancer, and one for the application."""
    requires(*PAGE_REQUIREMENTS, HAPROXY)
    with Machines(5, tmp_path) as created:
        yield created
