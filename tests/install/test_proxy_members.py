"""The order in which the proxy for k3s tries the members."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.cli.installer import proxy_members
from dqlite_py.cluster.enrollment import EnrollmentFailed, EnrollmentFailureReason

LOCAL, INHERITED, MEMBER = (f"https://{host}:2379" for host in ("localhost", "10.0.0.2", "10.0.0.3"))


@pytest.mark.parametrize("shares_token", [False, True])
def test_a_member_is_tried_before_a_stranger_at_a_listed_address(
    shares_token: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def respond(url: str, *_: object) -> dict[str, Any]:
        if url == LOCAL:
            raise EnrollmentFailed(url, EnrollmentFailureReason.UNREACHABLE, "")
        if url == INHERITED and not shares_token:
            raise EnrollmentFailed(url, EnrollmentFailureReason.WRONG_TOKEN, "")
        cluster_id, urls = (0xA, [INHERITED, MEMBER]) if url == MEMBER else (0xB, [INHERITED])
        return {"cluster_id": cluster_id, "members": [{"id": n, "client_urls": [one]} for n, one in enumerate(urls)]}

    monkeypatch.setattr(proxy_members, "send_request", respond)
    monkeypatch.setattr(proxy_members, "load_current_token", lambda _: "token")
    (tmp_path / "identity.json").write_text('{"cluster_id": "a"}')
    (tmp_path / "cache").write_text(json.dumps([INHERITED, MEMBER]))
    members = proxy_members.Members(LOCAL, str(tmp_path), tmp_path / "cache")
    members.refresh()
    assert members.urls == [LOCAL, MEMBER, INHERITED]
