"""The command that starts ``dqlite_py.server.proxy``. The units of all releases call it by this name.

Usage: python -m dqlite_py.cli.installer.proxy PORT LOCAL_URL DATA_DIRECTORY CACHE_FILE

DQLITE_PY_CERT_DIR names the directory of the member's certificates. With port 0, the program only
keeps the cache file current.
"""

from __future__ import annotations

import sys

from dqlite_py.server.proxy.proxy import main

if __name__ == "__main__":
    main(*sys.argv[1:])
