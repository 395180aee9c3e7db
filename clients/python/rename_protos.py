"""A buf plugin that moves the API into the package `bbq_client.proto`, and runs protoc's Python generators.

protobuf has one registry per process, and refuses a second, different definition of a name. Under their own
names, the client's messages cannot clash with an application's stubs of any version of the API, or with
googleapis-common-protos. The names of messages are not part of the wire format.
"""

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

from google.protobuf.compiler.plugin_pb2 import CodeGeneratorRequest, CodeGeneratorResponse
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorSet

PACKAGE = "bbq_client.proto"
DIRECTORY = "bbq_client/proto"


def file_name(name: str) -> str:
    return name if name.startswith("google/protobuf/") else f"{DIRECTORY}/{Path(name).name}"


def type_name(name: str) -> str:
    return name.replace(".bbq.v1.", f".{PACKAGE}.").replace(".google.rpc.", f".{PACKAGE}.")


def rename_fields(messages: Iterable[DescriptorProto]) -> None:
    for message in messages:
        rename_fields(message.nested_type)
        for field in message.field:
            if field.type_name:
                field.type_name = type_name(field.type_name)


def main() -> None:
    request = CodeGeneratorRequest.FromString(sys.stdin.buffer.read())
    for file in request.proto_file:
        if file.name in request.file_to_generate:
            file.name, file.package = file_name(file.name), PACKAGE
            file.dependency[:] = map(file_name, list(file.dependency))
            rename_fields(file.message_type)
            for method in (method for service in file.service for method in service.method):
                method.input_type = type_name(method.input_type)
                method.output_type = type_name(method.output_type)

    response = CodeGeneratorResponse(supported_features=CodeGeneratorResponse.FEATURE_PROTO3_OPTIONAL)
    with TemporaryDirectory() as out:
        Path(out, "input").write_bytes(FileDescriptorSet(file=request.proto_file).SerializeToString())
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "--descriptor_set_in=input"]
        files = map(file_name, request.file_to_generate)
        subprocess.run([*protoc, "--python_out=.", "--pyi_out=.", *files], cwd=out, check=True)
        for path in sorted(Path(out, DIRECTORY).iterdir()):
            response.file.add(name=path.name, content=path.read_text())
    sys.stdout.buffer.write(response.SerializeToString())


if __name__ == "__main__":
    main()
