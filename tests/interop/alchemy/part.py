"""The modules of SQLAlchemy's suite that exercise the driver most. ``--part`` runs only these."""

from __future__ import annotations

from sqlalchemy.testing.suite.test_dialect import *  # noqa: F403
from sqlalchemy.testing.suite.test_results import *  # noqa: F403
from sqlalchemy.testing.suite.test_rowcount import *  # noqa: F403
from sqlalchemy.testing.suite.test_update_delete import *  # noqa: F403
