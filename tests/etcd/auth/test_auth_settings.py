"""The authentication settings and their validation."""

from __future__ import annotations

from typing import Any

import pytest

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import AuthConfig, JwtConfig, load


def settings(**flags: Any) -> AuthConfig:
    return load({name.replace("_", "-"): value for name, value in flags.items()}, {}, {}).authentication


def test_the_defaults_are_etcds() -> None:
    assert settings() == AuthConfig(None, 300, 10)
    assert settings(auth_token="simple") == settings()


def test_valid_jwt_options_are_parsed() -> None:
    whole = "jwt,pub-key=a.pub,priv-key=a.pem,sign-method=RS256,ttl=10m"
    assert settings(auth_token=whole).jwt == JwtConfig("RS256", "a.pub", "a.pem", 600.0)
    least = "jwt,sign-method=HS512,priv-key=secret"
    assert settings(auth_token=least).jwt == JwtConfig("HS512", "", "secret", 300.0)
    verifier = "jwt,sign-method=EdDSA,pub-key=a.pub"
    assert settings(auth_token=verifier).jwt == JwtConfig("EdDSA", "a.pub", "", 300.0)


@pytest.mark.parametrize(
    "text",
    [
        "Simple",
        "oidc",
        "jwt",
        "jwt,sign-method=RS256",  # no key
        "jwt,sign-method=none,priv-key=k",
        "jwt,sign-method=rs256,priv-key=k",
        "jwt,sign-method=HS256,pub-key=k",  # the secret is priv-key
        "jwt,priv-key=k",
        "jwt,sign-method=RS256,priv-key",
        "jwt,sign-method=RS256,priv-key=a=b",
        "jwt,sign-method=RS256,priv-key=k,priv-key=l",
        "jwt,sign-method=RS256,priv-key=k,colour=red",
        "jwt,sign-method=RS256,priv-key=k,ttl=5",
        "jwt,sign-method=RS256,priv-key=k,ttl=0s",
        "jwt,sign-method=RS256,priv-key=k,ttl=-5m",
    ],
)
def test_invalid_auth_token_settings_are_refused(text: str) -> None:
    with pytest.raises(InvalidSetting) as refused:
        settings(auth_token=text)
    assert refused.value.setting == "auth-token"


@pytest.mark.parametrize(("name", "value"), [("bcrypt_cost", 3), ("bcrypt_cost", 32), ("auth_token_ttl", "5m")])
def test_numbers_out_of_bounds_are_refused(name: str, value: Any) -> None:
    with pytest.raises(InvalidSetting):
        settings(**{name: value})
