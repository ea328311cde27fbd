"""The program that runs ``dqlite_py.admin.installer.holder_check``."""

from __future__ import annotations

import sys

from dqlite_py.admin.installer.holder_check import main

if __name__ == "__main__":
    main(*sys.argv[1:])
