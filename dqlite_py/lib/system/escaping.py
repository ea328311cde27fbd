"""Escaping of untrusted text, so that it cannot control a terminal or forge log lines."""

from __future__ import annotations

import json
import re
from typing import Final

# Control characters except tab and line feed, and the marks that reorder text on the screen.
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def escape_controls(text: str) -> str:
    r"""Write out each control character, for example as ``\x1b``, but keep tabs and line feeds."""
    return _CONTROLS.sub(lambda control: repr(control.group())[1:-1], text)


def printable(text: str, *, as_json: bool = False) -> str:
    """Escape every unprintable character, including line breaks, in Python's or JSON's notation."""
    if text.isprintable():
        return text
    quote = json.dumps if as_json else repr
    return "".join(char if char.isprintable() else quote(char)[1:-1] for char in text)
