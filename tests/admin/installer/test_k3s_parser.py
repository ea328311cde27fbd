"""Compares the reader of k3s's configuration with k3s's own parser, on generated files."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from random import Random

import pytest

from dqlite_py.admin.installer.k3s.configuration import read_configuration
from dqlite_py.errors import StartRefused
from harness.systemd.k3s import HARNESS, SERVER_TAGS
from harness.toolchains import go_program

CASES = 2000
NAMES = ("token", "disable", "node-ip", "secrets-encryption", "kubelet-arg")
FILES = ("config.yaml", *(f"config.yaml.d/{name}" for name in ("1.yml", "B.YAML", ".a.yaml", "z.yaml", "z.yaml.old")))
WORDS = ("y", "N", "yEs", "Off", "TRUE", "~", "null", "", ".inf", "-.Inf", ".NaN", "=", "<<", "2026-01-02", "1:30")
TEXTS = ("10.0.0.0/8", "fd00::1", "a, b", "a\tb", " é ", "free<2%", "a#b", "{a: 01, b: }", "[[1e3], b]", "K10a::b:c")


def scalar(random: Random) -> str:
    alphabet = random.choice(["0123456789", "0123456789e", "0123456789abcdef", "001_.eE+-", "01", "019."])
    digits = "".join(random.choices(alphabet, k=random.choice([1, 2, 3, 4, 6, 7, 10, 16, 19, 20, 32])))
    number = random.choice(["", "", "", "", "0", "0x", "0o", "0b", "-", "+", ".", "0.000"]) + digits
    text = random.choice([number, number, random.choice(WORDS), random.choice(TEXTS)])
    return random.choice([text] * 8 + [f"'{text}'", f'"{text}"', f"!!str {text}", f"&a {text}"])


def setting(random: Random) -> str:
    gap, end = random.choice([" ", "  ", "\t", " \t"]), random.choice(["", "", " ", "\t", "\t# note", " # a: b"])
    items = [scalar(random) for _ in range(random.randrange(3))]
    indent = random.choice(["", "  "] * 10 + ["\t"])
    forms = [
        *[f"{gap}{scalar(random)}{end}"] * 4,
        f"{gap}[{f',{gap}'.join(items)}]{end}",
        end + "".join(f"\n{indent}- {item}{end}" for item in items),
        f"{gap}{random.choice(['|', '>-'])}" + "".join(f"\n  {item}" for item in items),
        f" &b [{scalar(random)}]\n{random.choice(NAMES)}: *b",
    ]
    key = random.choice([*NAMES, "unknown"]) + random.choice(["", "+"])
    return f"{random.choice([key, key, repr(key)])}:{random.choice(forms)}\n"


def write_files(random: Random, folder: Path) -> None:
    (folder / "config.yaml.d").mkdir(parents=True)
    for name in random.sample(FILES, random.randint(1, 3)):
        text = random.choice(["", "---\n", "# k3s\n\n"]) + "".join(setting(random) for _ in range(random.randrange(4)))
        text += random.choice(["", "", "\n", "---\ntoken: second\n"])
        encoding = random.choice(["utf-8", "utf-8", "utf-8-sig", "utf-16"])
        (folder / name).write_text(text, encoding, newline=random.choice(["\n", "\r\n"]))


def summary(values: list[str]) -> tuple[str, list[str]]:
    """Return the meaning of repeated flags for a single value, and for a list."""
    return ["", *values][-1], [*filter(None, values)]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 4))
def test_generated_files_mean_the_same_to_k3s(tmp_path: Path, seed: int, may_build: bool) -> None:
    program = go_program("k3s_start", "./config", build=may_build, tags=SERVER_TAGS, beside=HARNESS)
    random, paths = Random(seed), [tmp_path / f"{number}/config.yaml" for number in range(CASES)]
    for path in paths:
        write_files(random, path.parent)
    lines = subprocess.run([program, *paths], capture_output=True, check=True, timeout=120).stdout.splitlines()
    assert lines.count(b"null") < CASES / 4
    differences = []
    for path, flags in zip(paths, map(json.loads, lines), strict=True):
        pairs = [flag[2:].split("=", 1) for flag in flags or ()]
        expected = None if flags is None else [summary([text for key, text in pairs if key == name]) for name in NAMES]
        try:
            k3s = read_configuration(["k3s", "server", f"--config={path}", f"--data-dir={tmp_path}"], {})
            found = [summary(k3s.values(name)) for name in NAMES]
        except StartRefused:
            found = None
        if found != expected:
            differences.append(f"{path.parent}: {found} instead of {expected}")
    assert not differences, "\n".join(differences[:10])
