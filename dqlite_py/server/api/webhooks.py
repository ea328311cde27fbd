"""Routes of dqlite.v1.Webhooks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dqlite_py.etcd.auth.state import Caller
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.pb import webhook_pb2 as pb
from dqlite_py.server.api.routes import Route, root_routes
from dqlite_py.sql.webhooks.refusals import InvalidWebhook
from dqlite_py.sql.webhooks.service import WebhookService


def routes(service: WebhookService) -> list[Route]:
    """Return the routes that configure and list webhooks."""

    async def set_webhook(request: pb.SetWebhookRequest, caller: Caller | None) -> pb.SetWebhookResponse:
        try:
            return await service.set_webhook(request, caller)
        except InvalidWebhook as error:
            raise GrpcError(Code.INVALID_ARGUMENT, f"dqlite: {error}") from error

    return root_routes(
        "dqlite.v1.Webhooks",
        SetWebhook=set_webhook,
        ResetWebhook=service.reset_webhook,
        RemoveWebhook=service.remove_webhook,
        ListWebhooks=service.list_webhooks,
    )


def encode_json(value: Any) -> Iterator[bytes]:
    """Yield the JSON of a value in parts of bounded size, in the same encoding as ``GET /db/changes``."""
    # Imported late to keep the start fast.
    from dqlite_py.server.api.sql_http.json_codec import get_json_writer

    return get_json_writer().encode_in_parts(value)
