"""Compiles the C libraries that are preloaded into servers, and the programs that launch them."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path


class NoCompiler(Exception):
    """A library or program cannot be built here."""


def compile_library(source: Path) -> Path:
    """Compile a C source, cached by its content, and return the library. Raises NoCompiler."""
    return _compile(source, ".so", "-shared", "-fPIC")


def compile_program(source: Path) -> Path:
    """Compile a C source, cached by its content, and return the program. Raises NoCompiler."""
    return _compile(source, "")


def _compile(source: Path, suffix: str, *options: str) -> Path:
    digest = hashlib.sha256(source.read_bytes()).hexdigest()[:16]
    folder = Path(tempfile.gettempdir()) / f"jepsen-shim-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    output = folder / f"{source.stem}-{digest}{suffix}"
    if output.exists():
        return output
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        raise NoCompiler(f"no C compiler for {source.name}")
    fresh = output.with_suffix(f".{os.getpid()}")
    done = subprocess.run(
        [compiler, "-O2", *options, "-o", fresh, source, "-ldl", "-lpthread"],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        raise NoCompiler(f"{source.name} does not compile: {done.stderr}")
    fresh.replace(output)
    return output
