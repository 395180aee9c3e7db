"""Builds the API's message classes and method table from descriptors, at import time.

Each RPC has its own request type, so the type of a request identifies the method.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Generic, TypeVar

from google.protobuf import descriptor_pool, duration_pb2, field_mask_pb2, timestamp_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorSet, MethodOptions
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

Response = TypeVar("Response", bound=Message)


class Request(Message, Generic[Response]):
    """For type checking only: the request of a unary call that returns `Response`."""


class StreamRequest(Message, Generic[Response]):
    """For type checking only: the request of a call that streams `Response`."""


@dataclass(frozen=True, slots=True)
class Method:
    """An RPC's path and response type, and whether it is safe to retry."""

    path: str
    response: type[Message]
    idempotent: bool


# Importing these modules registers the well-known types that the API depends on.
IMPORTED = (duration_pb2, field_mask_pb2, timestamp_pb2)

# Keyed by request type.
METHODS: dict[type[Message], Method] = {}


def define(names: dict[str, Any], encoded: str) -> None:
    """Adds the classes of a base64 FileDescriptorSet to `names`, and its RPCs to METHODS."""
    # The default pool has the well-known types, and accepts a file that the application also registers.
    pool = descriptor_pool.Default()
    for file in FileDescriptorSet.FromString(base64.b64decode(encoded)).file:
        pool.AddSerializedFile(file.SerializeToString())
        described = pool.FindFileByName(file.name)
        for name, message in described.message_types_by_name.items():
            names[name] = GetMessageClass(message)
        for name, enum in described.enum_types_by_name.items():
            prefix = len(enum.values[0].name) - len("UNSPECIFIED")
            names[name] = IntEnum(name, {value.name[prefix:]: value.number for value in enum.values})
        for service in described.services_by_name.values():
            for call in service.methods:
                idempotent = call.GetOptions().idempotency_level != MethodOptions.IDEMPOTENCY_UNKNOWN
                method = Method(
                    f"/{service.full_name}/{call.name}", GetMessageClass(call.output_type), idempotent
                )
                METHODS[GetMessageClass(call.input_type)] = method
