from __future__ import annotations

import hashlib
import secrets

import pytest

from dqlite_py.cluster.tokens import Token
from dqlite_py.errors import InvalidSetting


def test_generated_tokens_differ_and_round_trip_through_text() -> None:
    token, other = Token.generate(secrets.token_bytes), Token.generate(secrets.token_bytes)
    again = Token.parse(token.text)
    assert again.matches(token)
    assert again.id == token.id
    assert not token.matches(other)
    assert token.id != other.id


def test_the_repr_and_id_of_a_token_do_not_reveal_the_secret() -> None:
    token = Token.parse("open-sesame")
    assert "sesame" not in repr(token)
    assert token.key.hex() not in repr(token)
    assert "sesame" not in token.id


def test_the_full_form_pins_a_ca_and_has_the_same_secret() -> None:
    short = Token.parse("open-sesame")
    full = Token.parse(short.pinned_to(b"PEM"))
    assert full.matches(short)
    assert (full.text, full.id) == (short.text, short.id)
    assert full.authority_sha256 == hashlib.sha256(b"PEM").hexdigest()
    assert short.pinned_to(b"PEM") == f"K10{full.authority_sha256}::server:open-sesame"
    assert short.pinned_to(b"") == short.text
    assert short.authority_sha256 == ""


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("K10abc::server:open-sesame", "invalid token CA hash length"),
        (f"K10{'z' * 64}::server:open-sesame", "invalid token format"),
        (f"K10{'a' * 64}::node:open-sesame", "invalid token format"),
        (f"K10{'a' * 64}::server", "invalid token format"),
        (f"K10{'a' * 64}::server:short", "characters"),
    ],
)
def test_a_malformed_full_form_is_rejected_with_k3s_messages(text: str, line: str) -> None:
    with pytest.raises(InvalidSetting) as refused:
        Token.parse(text)
    assert refused.value.setting == "token"
    assert line in refused.value.reason


@pytest.mark.parametrize(
    "text", ["", "short", "x" * 513, "with blank", "with:colon", "ümlaut-token", "K10abc::server:x"]
)
def test_an_invalid_token_is_rejected(text: str) -> None:
    with pytest.raises(InvalidSetting) as refused:
        Token.parse(text)
    assert refused.value.setting == "token"
    assert text not in refused.value.reason or not text
