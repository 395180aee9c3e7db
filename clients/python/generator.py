"""A buf and protoc plugin that generates `bbq_client/proto`: descriptors and type stubs.

The package builds its message classes from the descriptors at import time, so it works with any supported
protobuf runtime. Code from protobuf's own generator rejects a runtime that is older than the generator.
"""

from __future__ import annotations

import base64
import sys
import textwrap
from collections.abc import Iterator

from google.protobuf.compiler.plugin_pb2 import CodeGeneratorRequest, CodeGeneratorResponse
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
)

HEADER = "# Generated from proto/ by clients/python/generator.py; `make generate` writes it again.\n"
SCALARS = {
    FieldDescriptorProto.TYPE_STRING: "str",
    FieldDescriptorProto.TYPE_BYTES: "bytes",
    FieldDescriptorProto.TYPE_BOOL: "bool",
    FieldDescriptorProto.TYPE_DOUBLE: "float",
    FieldDescriptorProto.TYPE_FLOAT: "float",
}
IMPORTS = """
from collections.abc import Iterable, Mapping
from enum import IntEnum

from google.protobuf.duration_pb2 import Duration
from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.internal.containers import (
    RepeatedCompositeFieldContainer,
    RepeatedScalarFieldContainer,
    ScalarMap,
)
from google.protobuf.message import Message as _Message
from google.protobuf.timestamp_pb2 import Timestamp

from .._schema import Request as _Request
from .._schema import StreamRequest as _StreamRequest
"""


class Stubs:
    """The type stubs of one .proto file."""

    def __init__(self, file: FileDescriptorProto, requests: dict[str, str]) -> None:
        self.file, self.requests = file, requests
        self.comments = {
            tuple(location.path): location.leading_comments for location in file.source_code_info.location
        }

    def lines(self) -> Iterator[str]:
        for index, enum in enumerate(self.file.enum_type):
            yield from self.enum(enum, (5, index))
        for index, message in enumerate(self.file.message_type):
            yield from self.message(message, (4, index))

    def doc(self, path: tuple[int, ...]) -> Iterator[str]:
        if text := " ".join(self.comments.get(path, "").split()):
            yield from textwrap.wrap(f'"""{text}"""', 110, initial_indent="    ", subsequent_indent="    ")

    def enum(self, enum: EnumDescriptorProto, path: tuple[int, ...]) -> Iterator[str]:
        yield f"\nclass {enum.name}(IntEnum):"
        yield from self.doc(path)
        for index, (name, value) in enumerate(values(enum)):
            yield f"    {name} = {value}"
            yield from self.doc((*path, 2, index))

    def message(self, message: DescriptorProto, path: tuple[int, ...]) -> Iterator[str]:
        maps = {entry.name: entry for entry in message.nested_type if entry.options.map_entry}
        yield f"\nclass {message.name}({self.requests.get(message.name, '_Message')}):"
        yield from self.doc(path)
        arguments = []
        for index, field in enumerate(message.field):
            read, argument = field_types(field, maps)
            yield f"    {field.name}: {read}"
            yield from self.doc((*path, 2, index))
            arguments.append(f"        {field.name}: {argument} = ...,")
        if arguments:
            yield from ("    def __init__(", "        self,", "        *,", *arguments, "    ) -> None: ...")
        else:
            yield "    def __init__(self) -> None: ..."


def field_types(field: FieldDescriptorProto, maps: dict[str, DescriptorProto]) -> tuple[str, str]:
    """A field's type when it is read, and its type as a constructor argument."""
    name = field.type_name.rpartition(".")[2]
    if entry := maps.get(name):
        key, value = (field_types(part, {})[0] for part in entry.field)
        return f"ScalarMap[{key}, {value}]", f"Mapping[{key}, {value}]"
    is_message = field.type == FieldDescriptorProto.TYPE_MESSAGE
    element = name if is_message else SCALARS.get(field.type, "int")
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        container = "RepeatedCompositeFieldContainer" if is_message else "RepeatedScalarFieldContainer"
        return f"{container}[{element}]", f"Iterable[{element}]"
    return element, f"{element} | None" if is_message or field.proto3_optional else element


def values(enum: EnumDescriptorProto) -> Iterator[tuple[str, int]]:
    """The enum's values, without their common prefix."""
    prefix = len(enum.value[0].name) - len("UNSPECIFIED")
    for value in enum.value:
        yield value.name[prefix:], value.number


def generate(request: CodeGeneratorRequest) -> CodeGeneratorResponse:
    files = [file for file in request.proto_file if file.name in request.file_to_generate]
    requests = {}
    for method in (method for file in files for service in file.service for method in service.method):
        kind = "_StreamRequest" if method.server_streaming else "_Request"
        output = method.output_type.rpartition(".")[2]
        requests[method.input_type.rpartition(".")[2]] = f"{kind}[{output}]"
    stubs = (
        HEADER + IMPORTS + "".join(f"{line}\n" for file in files for line in Stubs(file, requests).lines())
    )
    for file in files:
        file.ClearField("source_code_info")
    descriptors = FileDescriptorSet(file=files).SerializeToString(deterministic=True)
    encoded = "\n".join(textwrap.wrap(base64.b64encode(descriptors).decode(), 120))
    module = f'{HEADER}from .._schema import define\n\ndefine(\n    globals(),\n    """\n{encoded}\n""",\n)\n'
    response = CodeGeneratorResponse(supported_features=CodeGeneratorResponse.FEATURE_PROTO3_OPTIONAL)
    response.file.add(name="__init__.py", content=module)
    response.file.add(name="__init__.pyi", content=stubs)
    return response


if __name__ == "__main__":
    generated = generate(CodeGeneratorRequest.FromString(sys.stdin.buffer.read()))
    sys.stdout.buffer.write(generated.SerializeToString())
