"""The responses of /remove to an ambiguous name and to a lost leader."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from dqlite_py.errors import LeaderChanged
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import admin_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.sql_http.cluster_admin import remove_member
from dqlite_py.server.api.sql_http.error_messages import RETRY_ADVICE
from dqlite_py.server.api.sql_http.response import BufferedResponse
from tests.kit.clients.web_client import RecordedResponse
from tests.server.api.sql_http.handlers import status_of


async def remove(target: str) -> tuple[RecordedResponse, list[int]]:
    """Remove one of two members named "twin" while the leader changes. Return the response and the requested IDs."""
    response, requested = RecordedResponse(), []

    async def run(_path: str, request: Any) -> Any:
        if isinstance(request, rpc.StatusRequest):
            return rpc.StatusResponse()
        if isinstance(request, admin_pb2.DescribeRequest):
            return admin_pb2.DescribeResponse(members=[{"id": 0xA, "name": "twin"}, {"id": 0xB, "name": "twin"}])
        requested.append(request.ID)
        raise status_of(LeaderChanged)

    with pytest.raises(GrpcError) as refused:
        await remove_member(run, json.dumps({"id": target}).encode())
    await BufferedResponse(response).send_refusal(refused.value)
    return response, requested


def test_an_ambiguous_name_removes_no_member() -> None:
    response, requested = asyncio.run(remove("twin"))
    assert (response.status, requested) == (400, [])
    assert "twin" in response.json()["error"]


def test_a_removal_with_an_unknown_outcome_refers_to_the_member_list() -> None:
    response, requested = asyncio.run(remove("b"))
    assert (response.status, requested) == (503, [0xB])
    assert "/nodes" in response.json()["error"]
    assert RETRY_ADVICE not in response.json()["error"]
