"""Diagnosis of webhooks that fail or lag, for the cluster status."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.webhook_pb2 import WebhookStatus
from dqlite_py.server.status.formatting import format_duration
from dqlite_py.server.status.problem import Finding

MAX_HEALTHY_LAG_S: Final = 60.0
MAX_LISTED_WEBHOOKS: Final = 5
LIST_REMEDY: Final = "run `dqlite-py webhook list` (as root, if authentication is enabled)"


def webhook_findings(webhooks: Sequence[WebhookStatus]) -> Iterator[Finding]:
    """Yield a finding for each webhook that fails or lags, the longest lag first.

    The findings are advisory, because a receiver's outage does not make the cluster unhealthy.
    """
    troubled = [webhook for webhook in webhooks if webhook.state != "ok" or webhook.lag_s > MAX_HEALTHY_LAG_S]
    troubled.sort(key=lambda webhook: webhook.lag_s, reverse=True)
    for webhook in troubled[:MAX_LISTED_WEBHOOKS]:
        subject = f"the webhook of {printable(webhook.database)}" if webhook.database else "a webhook"
        verb = {"ok": "is behind", "stopped": "has stopped"}.get(webhook.state, "is failing")
        problem = f"{subject} {verb} (lag {format_duration(webhook.lag_s)})"
        cause, _, remedy = printable(webhook.error).partition(". ")
        default_remedy = "check its receiver; delivery continues automatically" if webhook.database else LIST_REMEDY
        yield Finding(f"{problem}: {cause}" if cause else problem, remedy or default_remedy, is_advisory=True)
    if len(troubled) > MAX_LISTED_WEBHOOKS:
        yield Finding(f"{len(troubled)} webhooks fail or lag in total", LIST_REMEDY, is_advisory=True)
