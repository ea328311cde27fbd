"""Applies the redirections of ``dqlite-py run`` when a Python process starts.

Python imports this module because its directory is on PYTHONPATH. Any interpreter may do so, even
one without dqlite_py, so the module uses only the standard library and no recent syntax.
"""

from __future__ import annotations

import importlib
import json
import os
import sys

_DATABASES_VARIABLE = "DQLITE_PY_REDIRECTED_FILES"


def _refuse_redirected_files(reason: str) -> None:
    """Make every use of a redirected file fail, in an interpreter that cannot redirect it."""
    paths = list(json.loads(os.environ[_DATABASES_VARIABLE]))

    def refuse(event: str, arguments: tuple[object, ...]) -> None:
        if event in {"open", "sqlite3.connect"} and isinstance(arguments[0], (str, bytes, os.PathLike)):
            name = os.fsdecode(arguments[0])
            path = os.path.realpath(name[len("file:") :].partition("?")[0] if name.startswith("file:") else name)
            if path in paths:
                raise PermissionError(f"cannot redirect {path}: {reason}. Install dqlite_py for {sys.executable}")

    sys.addaudithook(refuse)


def _run_shadowed_module() -> None:
    """Import the ``sitecustomize`` that Python would have imported without this one, if any."""
    directory = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != directory]
    this_module = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this_module)


if __name__ == "sitecustomize":
    try:
        if _DATABASES_VARIABLE in os.environ:
            importlib.import_module("dqlite_py.client.redirection").redirect_as_parent_did()
    except ImportError as import_error:
        _refuse_redirected_files(str(import_error))
    finally:
        _run_shadowed_module()
