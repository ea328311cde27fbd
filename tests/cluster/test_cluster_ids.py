from __future__ import annotations

from dqlite_py.cluster.ids import derive_added_member_id, derive_member_id


def test_the_member_id_matches_etcds_for_its_default_flags() -> None:
    # `etcd` 3.5.1 without any flag, as printed in its log.
    member = derive_member_id(["http://localhost:2380"], "etcd-cluster")
    assert f"{member:x}" == "8e9e05c52164694d"


def test_the_order_of_urls_does_not_matter() -> None:
    assert derive_member_id(["b", "a"], "t") == derive_member_id(["a", "b"], "t")


def test_a_reused_address_gets_a_new_id() -> None:
    first = derive_added_member_id(["http://a:1"], 1_700_000_000.9, ())
    assert derive_added_member_id(["http://a:1"], 1_700_000_001.0, ()) != first
    assert derive_added_member_id(["http://a:1"], 1_700_000_000.0, {first}) != first
    assert derive_added_member_id(["http://a:1"], 1_700_000_000.0, ()) == first
