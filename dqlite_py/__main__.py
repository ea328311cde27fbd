"""Entry point for ``python -m dqlite_py``, which is equivalent to the ``dqlite-py`` script."""

from __future__ import annotations

import sys

from dqlite_py.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
