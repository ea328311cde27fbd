"""The program that runs ``dqlite_py.admin.installer.keepalived``."""

from __future__ import annotations

import sys

from dqlite_py.admin.installer.keepalived import main

if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
