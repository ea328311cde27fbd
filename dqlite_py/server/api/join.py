"""Routes of dqlite.v1.Join, through which new servers join the cluster."""

from __future__ import annotations

from dqlite_py.cluster.admission import JoinService
from dqlite_py.server.api.routes import Access, Route, make_route

JOIN_PATH_PREFIX = "/dqlite.v1.Join/"


def join_routes(service: JoinService) -> list[Route]:
    """Return the gRPC routes through which new servers join the cluster.

    Even a Raft learner may accept these calls, because the decision on each join is left to the
    leader.
    """
    # No login is needed: a joiner proves that it knows the cluster token instead.
    return [
        make_route(JOIN_PATH_PREFIX + "Challenge", service.challenge, Access.PUBLIC, allowed_on_learner=True),
        make_route(JOIN_PATH_PREFIX + "Redeem", service.redeem, Access.PUBLIC, allowed_on_learner=True),
    ]
