"""Routes of dqlite.v1.Join, through which new servers join the cluster."""

from __future__ import annotations

from dqlite_py.api.routes import Access, Route, always, route
from dqlite_py.cluster.admission import JoinService

JOIN = "/dqlite.v1.Join/"


def join_routes(service: JoinService) -> list[Route]:
    """Return the Join routes. A learner serves them too, because the leader makes the decision."""
    return [
        route(
            JOIN + "Challenge",
            service.challenge,
            Access.ANYBODY,  # a joiner proves that it knows the cluster token instead
            learner_serves=always,
        ),
        route(JOIN + "Redeem", service.redeem, Access.ANYBODY, learner_serves=always),
    ]
