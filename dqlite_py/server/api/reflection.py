"""gRPC server reflection (v1 and v1alpha), for tools such as grpcurl.

etcd does not offer reflection. It is safe to offer here, because the protobuf descriptors contain
only public information. The .proto file names in them are this project's own. Packages, services
and messages have etcd's names, because those appear on the wire.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from types import ModuleType
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor

from dqlite_py.lib.http.grpc.service import Code
from dqlite_py.pb import reflection_v1_pb2, reflection_v1alpha_pb2
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, make_route

METHOD_PATH_TEMPLATE = "/grpc.reflection.{}.ServerReflection/ServerReflectionInfo"
PROTO_BY_VERSION: dict[str, ModuleType] = {"v1": reflection_v1_pb2, "v1alpha": reflection_v1alpha_pb2}


def routes(paths: Iterable[str]) -> list[Route]:
    """Return the routes of gRPC server reflection.

    They describe the services of the methods in ``paths``, and the reflection service itself.

    A request for an unknown symbol gets an error response, and the stream continues.
    """
    own = [METHOD_PATH_TEMPLATE.format(version) for version in PROTO_BY_VERSION]
    services = sorted({path.split("/")[1] for path in (*paths, *own)})
    return [
        make_route(METHOD_PATH_TEMPLATE.format(version), _handler(pb, services), Access.PUBLIC, allowed_on_learner=True)
        for version, pb in PROTO_BY_VERSION.items()
    ]


def _handler(pb: Any, services: list[str]) -> Callable[..., Any]:
    async def reflect(requests: AsyncIterator[Any], send: SendResponse, _call: CallContext) -> None:
        sent: set[str] = set()  # each dependency is sent once per stream
        async for request in requests:
            response = pb.ServerReflectionResponse(valid_host=request.host, original_request=request)
            try:
                _fill_response(request, response, services, sent)
            except KeyError:
                response.error_response.error_code = int(Code.NOT_FOUND)
                response.error_response.error_message = "not found"
            await send(response)

    return reflect


def _fill_response(request: Any, response: Any, services: list[str], sent: set[str]) -> None:
    """Fill in the response to a reflection request; raise KeyError for an unknown name."""
    pool = descriptor_pool.Default()
    match request.WhichOneof("message_request"):
        case "list_services":
            for name in services:
                response.list_services_response.service.add(name=name)
        case "file_by_filename":
            _add_file(pool.FindFileByName(request.file_by_filename), response, sent)
        case "file_containing_symbol":
            _add_file(_file_of(pool, request.file_containing_symbol), response, sent)
        case "all_extension_numbers_of_type":
            # proto3 messages have no extensions.
            name = request.all_extension_numbers_of_type
            pool.FindMessageTypeByName(name)
            response.all_extension_numbers_response.base_type_name = name
        case "file_containing_extension":
            raise KeyError(request.file_containing_extension.containing_type)
        case None:
            response.error_response.error_code = int(Code.INVALID_ARGUMENT)
            response.error_response.error_message = "the reflection request is empty"


def _file_of(pool: Any, symbol: str) -> FileDescriptor:
    """Return the descriptor of the file that defines a message, field, enum, service or method."""
    service, _, method = symbol.rpartition(".")
    try:
        file: FileDescriptor = pool.FindFileContainingSymbol(symbol)
    except KeyError:  # the pool does not index methods
        described = pool.FindServiceByName(service)
        if method not in described.methods_by_name:
            raise
        file = described.file
    return file


def _add_file(file: FileDescriptor, response: Any, sent: set[str]) -> None:
    """Add a file descriptor to the response, with the imports that were not sent yet."""
    files: dict[str, FileDescriptor] = {}

    def collect(descriptor: FileDescriptor) -> None:
        if descriptor.name in files or (descriptor.name in sent and descriptor is not file):
            return
        files[descriptor.name] = descriptor
        for imported in descriptor.dependencies:
            collect(imported)

    collect(file)
    sent.update(files)
    files_response = response.file_descriptor_response
    files_response.file_descriptor_proto.extend(descriptor.serialized_pb for descriptor in files.values())
