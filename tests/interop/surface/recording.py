"""The contents of a recording, and the fields and texts that it does not cover."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.interop.surface.calls import CallField, fields
from tests.interop.surface.reasons import Exemptions, field_label
from tests.interop.surface.recorder import SERVER
from tests.interop.surface.texts import ErrorText, texts, texts_from_table


@dataclass(frozen=True, slots=True)
class Recording:
    """The recorded fields and error texts. Each text is a pair of a status code and a message."""

    fields: set[CallField] = field(default_factory=set)  # from real servers only
    texts: set[tuple[str, str]] = field(default_factory=set)  # from real servers only
    in_process_texts: set[tuple[str, str]] = field(default_factory=set)  # from the test process

    def has_text(self, text: ErrorText, *, inside: bool) -> bool:
        """Return whether a real server sent this text, or with ``inside`` any component."""
        heard = self.texts | self.in_process_texts if inside else self.texts
        return any(text.matches(*one) for one in heard)


def read_recording(log: Path) -> Recording:
    """Parse the log of a recording."""
    seen = Recording()
    for line in log.read_text().splitlines():
        match json.loads(line):
            case [place, "text", code, text]:
                (seen.texts if place == SERVER else seen.in_process_texts).add((code, text))
            case [place, "field", *what] if place == SERVER:
                seen.fields.add(CallField(*what))
    return seen


def uncovered(seen: Recording, reasons: Exemptions) -> Iterator[str]:
    """Yield the fields and texts that no test has covered and that are not exempt."""
    for one in fields():
        if one not in seen.fields and reasons.pattern(one) is None:
            yield field_label(one)
    of_servers = set(texts_from_table())
    for text in texts():
        inside = text not in of_servers or text.text in reasons.texts
        if not seen.has_text(text, inside=inside):
            yield f"{text.code} {text.text}"


def stale_exemptions(seen: Recording, reasons: Exemptions) -> Iterable[str]:
    """Return the exemptions for fields and texts that were covered or no longer exist."""
    unset = [one for one in fields() if one not in seen.fields]
    seen_texts = [text for text in texts_from_table() if seen.has_text(text, inside=False)]
    return reasons.stale(unset, seen_texts)
