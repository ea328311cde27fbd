"""The response header fields that identify the responding member."""

from __future__ import annotations

from typing import Any, TypeVar

from dqlite_py.replica.contract import ReplicaPort

R = TypeVar("R", bound=Any)  # a response message with a header


class HeaderFiller:
    """Adds the cluster id, member id and Raft term to response headers.

    The services set the revision.
    """

    def __init__(self, replica: ReplicaPort) -> None:
        self._replica = replica
        self._ids: tuple[int, int] | None = None

    def fill(self, response: R) -> R:
        """Set the cluster id, member id and term in a response's header; return the response."""
        header = response.header
        ids = self._ids
        if ids is None:  # they never change
            ids = self._ids = self._replica.cluster_id, self._replica.member_id
        header.cluster_id, header.member_id = ids
        header.raft_term = self._replica.term
        return response
