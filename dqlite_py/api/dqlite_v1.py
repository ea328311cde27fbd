"""This product's own calls beside etcd's: joining, and examining one member's files."""

from __future__ import annotations

from dqlite_py.api.routes import Access, Route, always, route
from dqlite_py.cluster.admission import JoinService

JOIN = "/dqlite.v1.Join/"


def join_routes(service: JoinService) -> list[Route]:
    """Return the calls by which servers join; a learner serves them too, the leader decides."""
    return [
        route(
            JOIN + "Challenge",
            service.challenge,
            Access.ANYBODY,  # who joins proves its knowledge of the cluster's secret
            learner_serves=always,
        ),
        route(JOIN + "Redeem", service.redeem, Access.ANYBODY, learner_serves=always),
    ]
