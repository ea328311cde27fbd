"""Escapes for text from other users, which a terminal must display and never interpret."""

from __future__ import annotations

import re
from typing import Final

# Control characters except tab and line feed, and the marks that reorder text on the screen.
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def escape_controls(text: str) -> str:
    r"""Return ``text`` with each control character written out, for example as ``\x1b``."""
    return _CONTROLS.sub(lambda control: repr(control.group())[1:-1], text)
