"""Validation and identification of the files that ``--sql-extension`` names."""

from __future__ import annotations

import ctypes
import hashlib
import os
import re
from collections.abc import Sequence
from typing import Final

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib import sqltext
from dqlite_py.replica.sqlite.extensions import DIGEST_PREFIX, Extension, Extensions, describe_extension

SETTING: Final = "sql-extension"
MAX_EXTENSIONS: Final = 16  # their names and versions must fit into a peer handshake
_NAME: Final = re.compile(r"[\w+-]{1,32}", re.ASCII)


def load_extensions(paths: Sequence[str]) -> Extensions:
    """Load and check each file. Raises InvalidSetting if one cannot be used."""
    if len(paths) > MAX_EXTENSIONS:
        raise InvalidSetting(setting=SETTING, reason=f"at most {MAX_EXTENSIONS} extensions are supported")
    installed: list[Extension] = []
    for given in paths:
        try:
            installed.append(_load(given, installed))
        except (OSError, ValueError) as error:
            detail = getattr(error, "strerror", None) or error
            raise InvalidSetting(setting=SETTING, reason=f"cannot load {given}: {detail}") from error
    return Extensions(installed)


def _load(given: str, earlier: Sequence[Extension]) -> Extension:
    path = os.path.abspath(given)  # otherwise the loader would search the system's libraries
    if not os.path.isfile(path) and os.path.isfile(f"{path}.so"):
        path += ".so"
    with open(path, "rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()[:16]
    name = sqltext.extension_name(path)
    if not _NAME.fullmatch(name):
        raise ValueError("the file's name must consist of at most 32 letters, digits, hyphens and underscores")
    if any(extension.name == name for extension in earlier):
        raise ValueError(f"another file is also named {name}")
    # The library is never unloaded, so later connections get this code even if the file is replaced.
    # This call also gives the loader's own error, which SQLite hides by trying another suffix.
    ctypes.CDLL(path)
    return describe_extension(path, f"{DIGEST_PREFIX}{digest}/{os.uname().machine}", earlier)
