from __future__ import annotations

import sqlite3
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.client import InterfaceError, connect
from dqlite_py.sql.session.settings import Consistency, Settings, parse_addresses


def test_all_settings_can_be_given_in_a_url() -> None:
    url = (
        "dqlite://ann:p%40ss@a:1,b:2,[::1]:3/my%20app"
        "?consistency=bounded(2)&autocommit=true&timeout_s=1.5&cafile=ca.pem&host=c"
    )
    assert Settings.parse(url) == Settings(
        addresses=("a:1", "b:2", "[::1]:3", "c:2379"),
        database="my app",
        user="ann",
        password="p@ss",
        consistency="bounded(2)",
        autocommit=True,
        timeout_s=1.5,
        cafile="ca.pem",
    )


def test_servers_may_have_ipv6_addresses() -> None:
    assert Settings.parse("dqlite://a:1,[::1]:2,[::2]/app").addresses == (*("a:1", "[::1]:2", "[::2]:2379"),)


def test_arguments_win_over_the_url() -> None:
    assert Settings.parse("dqlite:///app?autocommit=true", autocommit=False, database="b") == Settings(
        database="b", autocommit=False
    )


@pytest.mark.parametrize(
    ("hosts", "addresses"),
    [("", ()), ("a", ("a:2379",)), ("a,b,c:1", ("a:1", "b:1", "c:1")), ("a:1,b,c:3", ("a:1", "b:2379", "c:3"))],
)
def test_a_single_trailing_port_applies_to_all_hosts(hosts: str, addresses: tuple[str, ...]) -> None:
    assert parse_addresses(hosts) == addresses


@pytest.mark.parametrize(
    "url",
    [
        "sqlite:///app",
        "dqlite://a:b:c/app",
        "dqlite://[::1/app",
        "dqlite:///app?colour=red",
        "dqlite://a",
        "dqlite:///app?autocommit=maybe",
        "dqlite:///app?timeout_s=soon",
        "dqlite:///app?timeout=soon",
        "dqlite:///app?consistency=eventual",
        "dqlite:///app?isolation_level=NONE",
        "dqlite:///app?certfile=only.pem",
        "dqlite:///app?cafile=does-not-exist.pem",
    ],
)
def test_invalid_urls_are_refused(url: str) -> None:
    with pytest.raises(InterfaceError):
        connect(url)


@pytest.mark.parametrize(
    "url",
    [
        "dqlite://ann:4711/4711==@a/app",
        "dqlite://ann:4711?4711@a/app",
        "dqlite://ann:x@4711/4711@a/app",
        "dqlite://ann:x4711/app",
        "dqlite:/ann:4711@a/app",
        "sqlite+dqlite://a/app?user=ann&password=4711",
        "dqlite://a/app?password=x&4711",
        "dqlite://a/app&password=4711",
        "dqlite://a/app?create=true;password=4711",
        "dqlite:///app?host=ann:4711@a",
        "dqlite://a/dqlite%3A%2F%2Fann%3A4711%40a",  # Django's NAME is a URL
    ],
)
def test_an_error_quotes_no_part_of_a_password(url: str) -> None:
    with pytest.raises(InterfaceError, match="%2F") as refused:
        Settings.parse(url)
    assert "4711" not in str(refused.value)


def test_a_login_in_the_query_may_contain_an_at_sign() -> None:
    settings = Settings.parse("dqlite://a/app?user=ann@corp&password=p@ss&timeout=7&uri=true")
    assert (settings.user, settings.password) == ("ann@corp", "p@ss")


def test_an_http_url_as_a_host_is_refused_with_a_hint() -> None:
    with pytest.raises(InterfaceError, match="http://"):
        connect("dqlite://http://10.0.0.1:2379/app")


@pytest.mark.parametrize("path", ["doors.db", ":memory:", Path("doors.db"), b"doors.db"])
def test_a_file_path_is_refused_with_the_url_format(path: Any) -> None:
    with pytest.raises(InterfaceError, match="dqlite://HOST/DATABASE"):
        connect(path)


@pytest.mark.parametrize(
    "wrong", [{"timeout": "soon"}, {"timeout": None}, {"timeout_s": "soon"}, {"detect_types": "x"}]
)
def test_values_of_a_wrong_type_are_refused_as_by_sqlite3(wrong: dict[str, Any]) -> None:
    with pytest.raises(TypeError):
        connect("dqlite:///app", **wrong)
    if "timeout_s" not in wrong:
        with pytest.raises(TypeError):
            sqlite3.connect(":memory:", **wrong)


def test_numbers_may_be_written_as_text() -> None:
    parsed = [Settings.parse("dqlite:///app?timeout=7"), Settings.parse("dqlite://", timeout="7")]
    assert [one.timeout_s for one in parsed] == [7, 7]


@pytest.mark.parametrize("text", ["linearizable", "local", "bounded(0.5)", "bounded(10)"])
def test_a_consistency_level_survives_parsing_and_formatting(text: str) -> None:
    assert str(Consistency.parse(text)) == text


def test_passwords_are_not_shown() -> None:
    assert "secret" not in repr(Settings(user="ann", password="secret"))
