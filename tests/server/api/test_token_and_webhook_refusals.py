"""The statuses with which real servers refuse requests for bearer tokens and webhooks."""

from __future__ import annotations

from typing import Any

import pytest

from dqlite_py.pb import bearer_pb2 as bearer
from dqlite_py.pb import webhook_pb2 as webhook
from harness.etcd_client import RpcFailed
from harness.processes import Cluster

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]


@pytest.mark.parametrize(
    ("method", "message", "code", "named"),
    [
        ("BearerTokens/IssueToken", bearer.IssueTokenRequest(description="x" * 201), "INVALID_ARGUMENT", "200"),
        ("BearerTokens/RevokeToken", bearer.RevokeTokenRequest(id="0" * 16), "NOT_FOUND", "token"),
        ("Webhooks/SetWebhook", webhook.SetWebhookRequest(database="absent"), "INVALID_ARGUMENT", "URL"),
        ("Webhooks/ResetWebhook", webhook.ResetWebhookRequest(database="absent"), "NOT_FOUND", "webhook"),
        ("Webhooks/RemoveWebhook", webhook.RemoveWebhookRequest(database="absent"), "NOT_FOUND", "webhook"),
    ],
)
def test_every_member_refuses_an_invalid_request(
    shared_cluster: Cluster, method: str, message: Any, code: str, named: str
) -> None:
    shared_cluster.wait_voters()
    for member in shared_cluster.members:
        with pytest.raises(RpcFailed, match=f"{code}: .*{named}"):
            member.client.raw(f"/dqlite.v1.{method}", message.SerializeToString())
