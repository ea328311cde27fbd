"""sqlite-vec as a loadable extension, and altered copies of it that stand for other extensions."""

from __future__ import annotations

from pathlib import Path

from tests.kit.requirements import require_module

VEC_VERSION = "v0.1.9"
OTHER_VEC_VERSION = "v0.1.0"


def vec_path() -> str:
    """Return the path of sqlite-vec's library, without its suffix."""
    return str(require_module("sqlite_vec").loadable_path())


def altered_vec(directory: Path, old: str, new: str) -> str:
    """Return the path of a copy of sqlite-vec in which the string constant ``old`` is ``new``."""
    content = Path(f"{vec_path()}.so").read_bytes()
    constant = f"\0{old}\0".encode()
    assert constant in content
    path = directory / new / "vec0.so"
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content.replace(constant, f"\0{new}".encode().ljust(len(constant), b"\0")))
    return str(path)
