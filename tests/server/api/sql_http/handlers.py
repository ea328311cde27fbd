"""The handler of SQL over HTTP on a simulated member, and the errors that it receives."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

from dqlite_py import errors
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.error_codes import grpc_status_of
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.sql_http.handler import SqlHttpHandler


def status_of(kind: type[errors.DqliteError]) -> GrpcError:
    error = kind()
    refused = GrpcError(*grpc_status_of(error))
    refused.__cause__ = error
    return refused


def sql_handler(member: Any, scratch: Path) -> SqlHttpHandler:
    routes = {route.path: route for route in member.routes.values()}
    parts = routes, CallInstrumentation(routes.values(), Mock()), HttpAuthenticator(member.served.auth_service, ())
    return SqlHttpHandler(*parts, max_message_bytes=1 << 20, scratch_directory=str(scratch))
