"""``python -m tests.interop.surface.server ARGUMENT...`` runs the command line with the recorder."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from dqlite_py.cli.main import main
from tests.interop.surface.recorder import DIRECTORY_VARIABLE, SERVER, Recorder, install

if __name__ == "__main__":
    install(Recorder(Path(os.environ[DIRECTORY_VARIABLE]), SERVER))
    sys.exit(main())
