"""Masking of tokens and passwords, in the process list and in error messages that quote an argument."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

TOKEN_FLAG: Final = re.compile(r"--?(new-|k3s-)?token")
# The password of a URL, or of a DSN such as NAME:PASSWORD@tcp(HOST). It may lack its percent-encoding, so it
# extends to the last @. The word PASSWORD is the placeholder of our own examples.
PASSWORD_PATTERN: Final = re.compile(
    r"(?a)(?:://[^\s:]{0,256}:|:(?!//)(?=\S{1,256}@(?:\w*\(|/)))(?!PASSWORD@)(?P<in_login>\S{1,256})@"
    r"|(?i:password)=(?P<in_query>[^\s&]+)"
)
# The positions of arg_start and arg_end in /proc/self/stat, after the program's name; see proc(5).
ARGUMENT_RANGE_FIELDS: Final = slice(45, 47)


def mask_passwords(text: str) -> str:
    """Replace each character of the passwords in URLs by an asterisk."""

    def mask(match: re.Match[str]) -> str:
        start, end = match.span("in_login" if match["in_login"] else "in_query")
        return text[match.start() : start] + "*" * (end - start) + text[end : match.end()]

    return PASSWORD_PATTERN.sub(mask, text)


def mask_secrets(words: Sequence[str]) -> list[str]:
    """Replace each character of the tokens and passwords in a command line by an asterisk."""
    masked = []
    for previous, word in zip(["", *words], words, strict=False):
        flag, _, value = word.partition("=")
        if _secret_in(previous, word):
            flag, value = previous, word
        secret = _secret_in(flag, value)
        masked.append(word.removesuffix(secret) + "*" * len(secret) if secret else mask_passwords(word))
    return masked


def _secret_in(flag: str, value: str) -> str:
    """Return the end of a flag's value that is secret, if any."""
    if flag == "--user":
        return value.partition(":")[2]
    return value if TOKEN_FLAG.fullmatch(flag) else ""


def hide_secrets_from_process_list() -> None:
    """Mask the secrets in the command line that ``ps`` shows for this process.

    Linux reads that line from the process's memory, so this function overwrites it there. ``sys.argv``
    is a copy, and does not change. Without Linux's /proc, nothing happens.
    """
    try:
        with open("/proc/self/cmdline", "rb") as cmdline, open("/proc/self/stat", "rb") as stat:
            shown, fields = cmdline.read(), stat.read().rpartition(b")")[2].split()
    except OSError:
        return
    # In Latin-1 each byte is one character, so masking keeps the length.
    masked = "\0".join(mask_secrets(shown.decode("latin-1").split("\0"))).encode("latin-1")
    if masked == shown:
        return
    import ctypes  # imported lazily: most command lines have no secret

    start, end = map(int, fields[ARGUMENT_RANGE_FIELDS])
    if end - start == len(masked):  # a sandbox such as gVisor reports zeros
        ctypes.memmove(start, masked, len(masked))
