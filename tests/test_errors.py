"""Every error of the tree reads as a sentence that contains its data."""

from __future__ import annotations

import re

import pytest

from dqlite_py import errors
from dqlite_py.admin.transfer import keyspace
from dqlite_py.backup.storage import files as storage
from dqlite_py.server.api import error_codes

MODULES_THAT_ADD_ERRORS = (error_codes, storage, keyspace)
CLASSES = [cls for cls in errors.DqliteError.registry.values() if cls.__module__.startswith("dqlite_py.")]


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_an_error_reads_as_a_sentence(cls: type[errors.DqliteError]) -> None:
    text = str(cls(**{name: f"<the {name}>" for name in cls.FIELDS}))
    assert " " in text
    assert not re.search(rf"{cls.__name__}\(|\w='|``|\n|\.$", text)
    if cls.__module__ == errors.__name__:
        assert [name for name in cls.FIELDS if f"<the {name}>" not in text] == []


def test_braces_in_a_field_are_not_formatted() -> None:
    assert str(errors.StartRefused(reason="{x} {")) == "{x} {"


def test_an_error_has_a_message_without_docstrings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(errors.DqliteError, "registry", {})
    undocumented = type("LeaderIsMissing", (errors.DqliteError,), {})
    assert str(undocumented()) == "leader is missing"
