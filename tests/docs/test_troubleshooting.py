"""Every message that troubleshooting.md indexes occurs in the source."""

from __future__ import annotations

import re

from harness import REPOSITORY
from tests.docs.pages import DOCS

FIRST_CELL = re.compile(r"^\| (.*?) \|", re.MULTILINE)
DOCSTRING_OR_COMMENT = re.compile(r'^ *""".*?"""|^ *#[^\n]*', re.DOTALL | re.MULTILINE)
BETWEEN_ADJACENT_LITERALS = re.compile(r'"\n *f?"')


def indexed_messages() -> list[str]:
    """Return the code spans in the first column of the page's tables."""
    cells = FIRST_CELL.findall((DOCS / "troubleshooting.md").read_text())
    return [message for cell in cells for message in re.findall(r"`([^`]+)`", cell)]


def source_text() -> str:
    """Return the package and install.sh without docstrings and comment lines, with split strings joined."""
    files = [*(REPOSITORY / "dqlite_py").rglob("*.py"), REPOSITORY / "install.sh"]
    code = "\n".join(DOCSTRING_OR_COMMENT.sub("", file.read_text()) for file in files)
    return BETWEEN_ADJACENT_LITERALS.sub("", code)


def test_every_indexed_message_occurs_in_the_source() -> None:
    messages, source = indexed_messages(), source_text()
    assert messages
    # On the page, "..." stands for a variable part of a message.
    patterns = {message: ".*".join(map(re.escape, message.split("..."))) for message in messages}
    assert [message for message, pattern in patterns.items() if not re.search(pattern, source)] == []
