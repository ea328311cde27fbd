"""A member in this process, which the driver reaches over the network."""

from __future__ import annotations

from contextlib import ExitStack, closing
from itertools import count

import pytest

import dqlite_py
from tests.kit.single_member import SingleMember

_NUMBERS = count()


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    with SingleMember(tmp_path_factory.mktemp("member")) as started:
        yield started


@pytest.fixture
def connect(member):
    """A function that opens a connection to this test's database."""
    url = member.url(f"test{next(_NUMBERS)}")
    with ExitStack() as stack:
        yield lambda **settings: stack.enter_context(closing(dqlite_py.connect(url, **settings)))
