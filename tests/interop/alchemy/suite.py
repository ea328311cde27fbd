"""SQLAlchemy's compliance suite, collected from here by ``python -m tests.interop.alchemy``."""

from __future__ import annotations

from sqlalchemy.testing import config
from sqlalchemy.testing.suite import *  # noqa: F403

# Some tests use a second schema regardless of the requirements. Only "main" exists.
for one in config.Config.all_configs():
    one.test_schema = "main"
config.test_schema = "main"
