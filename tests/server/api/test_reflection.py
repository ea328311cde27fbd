"""Server reflection, both versions."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from dqlite_py.pb import lock_pb2, rpc_pb2
from dqlite_py.server.api import reflection
from dqlite_py.server.api.routes import CallContext, routes_by_path

PATHS = ("/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put", "/v3lockpb.Lock/Lock")
VERSIONS = sorted(reflection.PROTO_BY_VERSION)


def reflect(version: str, *fields: dict[str, Any]) -> list[Any]:
    """Send requests on one reflection stream, and return the responses."""
    route = routes_by_path(reflection.routes(PATHS))[reflection.METHOD_PATH_TEMPLATE.format(version)]
    responses: list[Any] = []

    async def requests() -> Any:
        for one in fields:
            yield route.request_type(**one)

    async def send(response: Any) -> None:
        responses.append(response)

    asyncio.run(route.handler(requests(), send, CallContext()))
    assert [response.original_request for response in responses] == [route.request_type(**one) for one in fields]
    return responses


def files_of(response: Any) -> list[descriptor_pb2.FileDescriptorProto]:
    return [
        descriptor_pb2.FileDescriptorProto.FromString(one)
        for one in response.file_descriptor_response.file_descriptor_proto
    ]


@pytest.mark.parametrize("version", VERSIONS)
def test_every_service_is_listed(version: str) -> None:
    [response] = reflect(version, {"host": "h", "list_services": "*"})
    assert response.valid_host == "h"
    assert [one.name for one in response.list_services_response.service] == [
        "etcdserverpb.KV",
        "grpc.reflection.v1.ServerReflection",
        "grpc.reflection.v1alpha.ServerReflection",
        "v3lockpb.Lock",
    ]


@pytest.mark.parametrize("version", VERSIONS)
def test_the_descriptors_suffice_to_build_a_call(version: str) -> None:
    [response] = reflect(version, {"file_containing_symbol": "v3lockpb.Lock"})
    pool = descriptor_pool.DescriptorPool()
    waiting = files_of(response)
    assert waiting[0].name == lock_pb2.DESCRIPTOR.name
    while waiting:  # add the files in dependency order
        known = [one for one in waiting if all(_is_known(pool, name) for name in one.dependency)]
        assert known
        for one in known:
            pool.Add(one)
            waiting.remove(one)
    method = pool.FindServiceByName("v3lockpb.Lock").methods_by_name["Lock"]
    request = message_factory.GetMessageClass(method.input_type)(name=b"n", lease=7)
    assert request.SerializeToString() == b"\n\x01n\x10\x07"
    answered = message_factory.GetMessageClass(method.output_type)()
    answered.header.revision = 1
    assert answered.header.DESCRIPTOR.full_name == "etcdserverpb.ResponseHeader"


def _is_known(pool: descriptor_pool.DescriptorPool, name: str) -> bool:
    try:
        pool.FindFileByName(name)
    except KeyError:
        return False
    return True


@pytest.mark.parametrize(
    "symbol",
    ["etcdserverpb.KV", "etcdserverpb.KV.Range", "etcdserverpb.RangeRequest", "etcdserverpb.RangeRequest.SortOrder"],
)
def test_symbols_of_every_kind_are_found(symbol: str) -> None:
    [response] = reflect("v1", {"file_containing_symbol": symbol})
    assert files_of(response)[0].package == "etcdserverpb"


def test_each_import_is_sent_once_per_stream() -> None:
    name = rpc_pb2.DESCRIPTOR.name
    first, again, other = reflect(
        "v1", {"file_by_filename": name}, {"file_by_filename": name}, {"file_containing_symbol": "v3lockpb.LockRequest"}
    )
    assert len(files_of(first)) > 1
    assert [one.name for one in files_of(again)] == [name]
    assert [one.package for one in files_of(other)] == ["v3lockpb"]


@pytest.mark.parametrize("version", VERSIONS)
def test_an_unknown_name_gets_an_error_response_and_the_stream_continues(version: str) -> None:
    extension = {"containing_type": "etcdserverpb.RangeRequest", "extension_number": 1}
    *missing, nothing, numbers, listed = reflect(
        version,
        {"file_by_filename": "none.proto"},
        {"file_containing_symbol": "none.None"},
        {"file_containing_symbol": "etcdserverpb.KV.None"},
        {"all_extension_numbers_of_type": "none.None"},
        {"file_containing_extension": extension},
        {},
        {"all_extension_numbers_of_type": "etcdserverpb.RangeRequest"},
        {"list_services": ""},
    )
    assert [response.error_response.error_code for response in missing] == [5] * 5
    assert nothing.error_response.error_code == 3
    assert numbers.all_extension_numbers_response.base_type_name == "etcdserverpb.RangeRequest"
    assert listed.list_services_response.service
