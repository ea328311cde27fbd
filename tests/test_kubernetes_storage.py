"""The layout of Kubernetes' keys and values."""

from __future__ import annotations

import pytest

from dqlite_py.kubernetes import ObjectKey, parse_key


@pytest.mark.parametrize(
    ("key", "parts"),
    [
        (b"/registry/pods/shop/web.1", ("", "pods", "shop", "web.1")),
        (b"/registry/namespaces/shop", ("", "namespaces", "", "shop")),
        (b"/registry/minions/n1", ("", "nodes", "", "n1")),
        (b"/registry/services/specs/shop/web", ("", "services", "shop", "web")),
        (b"/registry/services/endpoints/shop/web", ("", "endpoints", "shop", "web")),
        (b"/registry/example.test/tills/shop/one", ("example.test", "tills", "shop", "one")),
        (b"/registry/example.test/shop/one", ("example.test", "shop", "", "one")),
        (b"/registry/longhorn.io/nodes/shop/n1", ("longhorn.io", "nodes", "shop", "n1")),
    ],
)
def test_the_key_of_an_object_is_split_and_joined(key, parts):
    assert parse_key(key) == parts
    assert ObjectKey(*parts).encode() == key


@pytest.mark.parametrize(
    "path", [b"", b"health", b"pods/", b"/a", b"pods//a", b"pods/a/b/c", b"a.b/c", b"services/a/b", b"pods/\xff"]
)
def test_other_keys_are_not_objects(path):
    assert parse_key(b"/registry/" + path) is None
    assert parse_key(b"/bootstrap/" + path) is None
