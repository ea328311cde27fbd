"""The contents of a recording, and the fields and texts that it does not cover."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.surface.calls import Field, fields
from tests.surface.reasons import Reasons, name
from tests.surface.recorder import SERVER
from tests.surface.texts import Text, tabled, texts


@dataclass(frozen=True, slots=True)
class Seen:
    """The recorded fields and error texts. Each text is a pair of a status code and a message."""

    fields: set[Field] = field(default_factory=set)  # from real servers only
    texts: set[tuple[str, str]] = field(default_factory=set)  # from real servers only
    texts_inside: set[tuple[str, str]] = field(default_factory=set)  # from the test process

    def told(self, text: Text, *, inside: bool) -> bool:
        """Return whether a real server sent this text, or with ``inside`` any component."""
        heard = self.texts | self.texts_inside if inside else self.texts
        return any(text.fits(*one) for one in heard)


def read(log: Path) -> Seen:
    """Parse the log of a recording."""
    seen = Seen()
    for line in log.read_text().splitlines():
        match json.loads(line):
            case [place, "text", code, text]:
                (seen.texts if place == SERVER else seen.texts_inside).add((code, text))
            case [place, "field", *what] if place == SERVER:
                seen.fields.add(Field(*what))
    return seen


def missing(seen: Seen, reasons: Reasons) -> Iterator[str]:
    """Yield the fields and texts that no test has covered and that are not exempt."""
    for one in fields():
        if one not in seen.fields and reasons.pattern(one) is None:
            yield name(one)
    of_servers = set(tabled())
    for text in texts():
        inside = text not in of_servers or text.text in reasons.texts
        if not seen.told(text, inside=inside):
            yield f"{text.code} {text.text}"


def stale(seen: Seen, reasons: Reasons) -> Iterable[str]:
    """Return the exemptions for fields and texts that were covered or no longer exist."""
    unset = [one for one in fields() if one not in seen.fields]
    told = [text for text in tabled() if seen.told(text, inside=False)]
    return reasons.stale(unset, told)
