"""Errors of the calls that configure webhooks."""

from __future__ import annotations

from dqlite_py.errors import RequestRefused


class WebhookNotFound(RequestRefused):
    """The database has no webhook."""

    MAY_BE_STALE = True


class InvalidWebhook(RequestRefused):
    """A webhook cannot be configured as requested."""

    FIELDS = ("reason",)
    MESSAGE = "cannot configure the webhook: {reason}"
    reason: str
