"""The program that runs ``dqlite_py.admin.installer.k3s_token``."""

from __future__ import annotations

import sys

from dqlite_py.admin.installer.k3s_token import main

if __name__ == "__main__":
    main(*sys.argv[1:])
