"""A real server lists all 49 etcd methods by reflection, and serves each of them."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pb2

from dqlite_py.pb import reflection_v1_pb2 as reflection
from dqlite_py.server.api.gateway import METHOD_BY_URL_PATH
from harness.processes import Cluster, ServerProcess
from harness.products import Dqlite

pytestmark = pytest.mark.process

ETCDS = ("etcdserverpb.", "v3lockpb.", "v3electionpb.")
ETCDS_METHODS = 49  # of etcd 3.7
WITHOUT_PATH = {"/etcdserverpb.KV/RangeStream"}
UNIMPLEMENTED = 12
TIMEOUT_S = 10.0
WAIT_S = 1  # for calls that block or never end


@pytest.fixture(scope="module")
def member() -> Iterator[ServerProcess]:
    with Cluster(Dqlite(), 1) as cluster:
        yield cluster.start().members[0]


@pytest.fixture(scope="module")
def channel(member: ServerProcess) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(member.address.client) as channel:
        yield channel


def reflect(channel: grpc.Channel, **fields: str) -> Any:
    stub = channel.stream_stream(
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=reflection.ServerReflectionResponse.FromString,
    )
    return next(stub(iter([reflection.ServerReflectionRequest(**fields)]), timeout=TIMEOUT_S))


def methods(channel: grpc.Channel) -> dict[str, descriptor_pb2.MethodDescriptorProto]:
    """Return etcd's methods by path, as the server describes them."""
    listed = reflect(channel, list_services="*").list_services_response.service
    found = {}
    for name in [one.name for one in listed if one.name.startswith(ETCDS)]:
        answer = reflect(channel, file_containing_symbol=name).file_descriptor_response
        file = descriptor_pb2.FileDescriptorProto.FromString(answer.file_descriptor_proto[0])
        service = next(s for s in file.service if name == f"{file.package}.{s.name}")
        found |= {f"/{name}/{method.name}": method for method in service.method}
    return found


def end_of(channel: grpc.Channel, path: str, method: descriptor_pb2.MethodDescriptorProto) -> str:
    """Call a method with an empty request; return "OK" at the first response, or the error."""
    if not method.server_streaming:
        call = channel.unary_unary(path)
        try:
            call(b"", timeout=WAIT_S)
        except grpc.RpcError as error:
            return f"{error.code().name} {error.details()}"
        return "OK"
    if method.client_streaming:
        stream = channel.stream_stream(path)(iter([b""]), timeout=WAIT_S)
    else:
        stream = channel.unary_stream(path)(b"", timeout=WAIT_S)
    try:
        next(stream, b"")
    except grpc.RpcError as error:
        return f"{error.code().name} {error.details()}"
    finally:
        stream.cancel()
    return "OK"


@pytest.mark.core
def test_every_method_of_etcd_is_served(channel: grpc.Channel) -> None:
    described = methods(channel)
    assert len(described) == ETCDS_METHODS
    ends = {path: end_of(channel, path, method) for path, method in described.items()}
    unserved = {path: end for path, end in ends.items() if end.startswith("UNIMPLEMENTED")}
    assert unserved == {}


@pytest.mark.core
def test_every_method_except_range_stream_has_a_json_path(channel: grpc.Channel, member: ServerProcess) -> None:
    described = methods(channel)
    assert set(METHOD_BY_URL_PATH.values()) == set(described) - WITHOUT_PATH
    for path, method in METHOD_BY_URL_PATH.items():
        if described[method].server_streaming:
            continue  # streams have their own tests
        url, limit = f"http://{member.address.client}{path}", {"grpc-timeout": f"{WAIT_S}S"}
        request = urllib.request.Request(url, b"{}", limit)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
                json.loads(answer.read())
        except urllib.error.HTTPError as refused:
            with refused:
                assert json.loads(refused.read())["code"] != UNIMPLEMENTED, path
