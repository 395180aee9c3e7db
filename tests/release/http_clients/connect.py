"""Python's connectrpc publishes, receives and subscribes. The arguments are its protocol and its HTTP version."""

import os
import sys
from pathlib import Path

from bbq_client import proto
from connectrpc.client import ConnectClientSync
from connectrpc.compat import google_protobuf_binary_codec
from connectrpc.compression.gzip import GzipCompression
from connectrpc.method import IdempotencyLevel, MethodInfo, StreamType
from connectrpc.protocol import ProtocolType
from pyqwest import HTTPVersion, SyncClient, SyncHTTPTransport

protocol, version = sys.argv[1:]
transport = SyncHTTPTransport(
    tls_ca_cert=Path(os.environ["CA"]).read_bytes(), http_version=getattr(HTTPVersion, version)
)
client = ConnectClientSync(
    os.environ["URL"],
    codec=google_protobuf_binary_codec(),
    protocol=ProtocolType[protocol],
    # The default up to version 0.14.
    send_compression=GzipCompression(),
    http_client=SyncClient(transport),
)


def call(name, stream_type=StreamType.UNARY, **fields):
    execute = client.execute_unary if stream_type is StreamType.UNARY else client.execute_server_stream
    request, response = getattr(proto, f"{name}Request"), getattr(proto, f"{name}Response")
    method = MethodInfo(
        name=name,
        service_name="bbq.v1.QueueService",
        input=request,
        output=response,
        idempotency_level=IdempotencyLevel.UNKNOWN,
        stream_type=stream_type,
    )
    headers = {"authorization": f"Bearer {os.environ['TOKEN']}"}
    return execute(request=request(queue=os.environ["QUEUE"], **fields), method=method, headers=headers)


def handle(response, **fields):
    for delivery in response.deliveries:
        print(delivery.message.body.decode())
        call("Ack", receipts=[delivery.receipt], **fields)


call("Publish", messages=[{"body": b"received"}])
handle(call("Receive", wait={"seconds": 20}))
call("Publish", messages=[{"body": b"streamed"}])
for response in call("Subscribe", StreamType.SERVER_STREAM):
    handle(response, leave=True)
