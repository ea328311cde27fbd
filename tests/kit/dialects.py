"""Registration of the SQLAlchemy dialects in pyproject.toml, whichever checkout is installed."""

from __future__ import annotations

import tomllib
from pathlib import Path

from sqlalchemy.dialects import registry

PYPROJECT = Path(__file__).resolve().parents[2] / "pyproject.toml"
DIALECTS: dict[str, str] = tomllib.loads(PYPROJECT.read_text())["project"]["entry-points"]["sqlalchemy.dialects"]


def register() -> None:
    """Make ``dqlite://`` and ``dqlite+aio://`` known to SQLAlchemy."""
    for name, target in DIALECTS.items():
        registry.register(name, *target.split(":"))
