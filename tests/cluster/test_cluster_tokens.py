from __future__ import annotations

import hashlib
import secrets

import pytest

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import InvalidSetting


def test_generated_tokens_differ_and_round_trip_through_text() -> None:
    token, other = (ClusterToken.generate(secrets.token_bytes), ClusterToken.generate(secrets.token_bytes))
    again = ClusterToken.parse(token.text)
    assert again.matches(token)
    assert again.id == token.id
    assert not token.matches(other)
    assert token.id != other.id


def test_the_repr_and_id_of_a_token_do_not_reveal_the_secret() -> None:
    token = ClusterToken.parse("open-sesame")
    assert "sesame" not in repr(token)
    assert token.key.hex() not in repr(token)
    assert "sesame" not in token.id


def test_the_full_form_pins_a_ca_and_has_the_same_secret() -> None:
    short = ClusterToken.parse("open-sesame")
    full = ClusterToken.parse(short.with_ca_pin(b"PEM"))
    assert full.matches(short)
    assert (full.text, full.id) == (short.text, short.id)
    assert full.ca_sha256 == hashlib.sha256(b"PEM").hexdigest()
    assert short.with_ca_pin(b"PEM") == f"K10{full.ca_sha256}::server:open-sesame"
    assert short.with_ca_pin(b"") == short.text
    assert short.ca_sha256 == ""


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
        ClusterToken.parse(text)
    assert refused.value.setting == "token"
    assert line in refused.value.reason


@pytest.mark.parametrize(
    "text", ["", "short", "x" * 513, "with blank", "with:colon", "ümlaut-token", "K10abc::server:x"]
)
def test_an_invalid_token_is_rejected(text: str) -> None:
    with pytest.raises(InvalidSetting) as refused:
        ClusterToken.parse(text)
    assert refused.value.setting == "token"
    assert text not in refused.value.reason or not text
