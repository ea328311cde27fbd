"""Fixtures of the tests of the HTTP server."""

from __future__ import annotations

import pytest

from tests.lib.http.grpc_harness import UNARY_FORMS, Echo


@pytest.fixture(params=UNARY_FORMS)
def unary_form(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run a test module once for each kind of unary handler in ``Echo``: coroutine and promise."""
    form: str = request.param
    monkeypatch.setattr(Echo, "form", form)
    return form
