"""The exemptions in tests/interop/surface/reasons.toml: fields and error texts that no test covers."""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from tests.interop.surface.calls import CallField
from tests.interop.surface.texts import ErrorText, texts

TABLE: Final = Path(__file__).with_name("reasons.toml")


@dataclass(frozen=True, slots=True)
class Exemptions:
    """The reasons for exemptions: by field pattern, by error text, and for texts only etcd uses."""

    fields: Mapping[str, str]
    texts: Mapping[str, str]
    etcd: Mapping[str, str]

    def pattern(self, field: CallField) -> str | None:
        """Return the pattern that exempts a field, or None."""
        return next((one for one in self.fields if fnmatchcase(field_label(field), one)), None)

    def stale(self, unset: Iterable[CallField], covered: Collection[ErrorText]) -> list[str]:
        """Return the exemptions for fields and texts that are covered after all, or no longer
        exist.
        """
        used = {self.pattern(field) for field in unset}
        known = {text.text for text in texts()}
        return [
            *(pattern for pattern in self.fields if pattern not in used),
            *(text.text for text in covered if text.text in self.texts),
            *(text for text in self.texts if text not in known),
            *(text for text in self.etcd if text in known),
        ]


def load(text: str | None = None) -> Exemptions:
    """Parse the exemptions from ``text``, or from reasons.toml by default."""
    table = tomllib.loads(TABLE.read_text() if text is None else text)
    return Exemptions(table["fields"], table["texts"], table["etcd"])


def field_label(field: CallField) -> str:
    """Return a field's name in the form that patterns match: "Service/Method side field"."""
    return f"{field.path.rpartition('.')[2]} {field.side} {field.name}"
