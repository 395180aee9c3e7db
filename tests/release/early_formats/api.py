"""Calls a server of any commit with that commit's proto files. Requests and responses are protobuf's JSON, as dicts.

Calls go to the plaintext listener, because this process has the real date, and a sample's certificates expire.
"""

import base64
import hashlib
import hmac
import json
import tempfile
import time
import urllib.request
from importlib import resources
from pathlib import Path

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from grpc_tools import protoc
from launcher import TIMEOUT


def encode(body):
    return base64.urlsafe_b64encode(body.encode() if isinstance(body, str) else body).decode()


def body_of(item):
    """The body of a peeked or delivered message, as text."""
    return base64.b64decode(item.get("message", {}).get("body", "")).decode(errors="replace")


def load_methods(proto):
    """Compiles the files in the directory `proto`, and returns the descriptor of each method by name."""
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory) / "descriptors"
        includes = [f"-I{proto}", f"-I{resources.files('grpc_tools') / '_proto'}"]
        sources = map(str, proto.glob("bbq/v1/*.proto"))
        assert protoc.main(["protoc", *includes, "--include_imports", f"-o{output}", *sources]) == 0
        files = descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file
    pool = descriptor_pool.DescriptorPool()
    methods = {}
    for file in files:
        for service in pool.AddSerializedFile(file.SerializeToString()).services_by_name.values():
            methods |= service.methods_by_name
    return methods


def as_dict(message):
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


class Api:
    def __init__(self, methods, address, token):
        self._methods, self._address, self._token = methods, address, token
        self._channel = grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)])

    def with_token(self, token):
        return Api(self._methods, self._address, token)

    def start(self, method, /, **fields):
        """Returns gRPC's own result: a message, or a stream that stays open while it is referenced."""
        descriptor = self._methods[method]
        request = json_format.ParseDict(fields, message_factory.GetMessageClass(descriptor.input_type)())
        stub = self._channel.unary_stream if descriptor.server_streaming else self._channel.unary_unary
        call = stub(
            f"/{descriptor.containing_service.full_name}/{method}",
            type(request).SerializeToString,
            message_factory.GetMessageClass(descriptor.output_type).FromString,
        )
        return call(request, metadata=[("authorization", f"Bearer {self._token}")], timeout=5 * TIMEOUT)

    def __call__(self, method, /, **fields):
        """Returns the response, or the last response of a stream."""
        response = self.start(method, **fields)
        if self._methods[method].server_streaming:
            *_, response = response
        result = as_dict(response)
        assert not result.get("failures"), f"{method}: {result}"
        return result

    def pages(self, method, /, **fields):
        token = ""
        while True:
            page = self(method, page_token=token, **fields)
            yield page
            if not (token := page.get("next_page_token")):
                return

    def list(self, method, key, /, **fields):
        return [item for page in self.pages(method, page_size=1000, **fields) for item in page.get(key, [])]

    def publish(self, queue, body, **fields):
        """Returns the message's `PublishResult`."""
        return self("Publish", queue=queue, messages=[{"body": encode(body), **fields}])["results"][0]

    def receive(self, queue, count=1):
        """Waits for `count` messages, and leases them for as long as a server allows."""
        deliveries = []
        while len(deliveries) < count:
            response = self(
                "Receive",
                queue=queue,
                max_messages=min(count - len(deliveries), 1000),
                wait="60s",
                lease_duration="43200s",
                consumer_name="worker",
            )
            assert response, f"{queue} delivered {len(deliveries)} of {count} messages"
            deliveries += response["deliveries"]
        return deliveries

    def stats(self, queue):
        return self("GetQueue", name=queue)["queue"].get("stats", {})

    def state(self, ids):
        """Everything that the API shows. `ids` has the message IDs to look up, by queue."""
        state = {
            "queues": {},
            "topics": self.list("ListTopics", "topics"),
            "tokens": self.list("ListTokens", "tokens"),
            "schedules": self.list("ListSchedules", "schedules") if "ListSchedules" in self._methods else [],
        }
        for listed in self.list("ListQueues", "queues"):
            name = listed["name"]
            queue = state["queues"][name] = self("GetQueue", name=name)["queue"]
            queue["messages"] = self.list("PeekMessages", "messages", queue=name)
            queue["leases"] = self.list("ListLeases", "leases", queue=name)
            if "ListOutcomes" in self._methods:
                queue["outcomes"] = self.list("ListOutcomes", "outcomes", queue=name)
            queue["statuses"] = {
                id: self("GetMessage", queue=name, id=id)["status"] for id in ids.get(name, [])
            }
        return state


def call_sqs(address, key, now, action, **fields):
    """Calls the SQS endpoint with AWS Signature Version 4. `key` is a `CreateTokenResponse`."""
    body = json.dumps(fields).encode()
    moment = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now))
    scope = f"{moment[:8]}/us-east-1/sqs/aws4_request"
    headers = {
        "content-type": "application/x-amz-json-1.0",
        "host": address,
        "x-amz-date": moment,
        "x-amz-target": f"AmazonSQS.{action}",
    }
    names = ";".join(headers)
    lines = [f"{name}:{value}" for name, value in headers.items()]
    canonical = "\n".join(["POST", "/", "", *lines, "", names, hashlib.sha256(body).hexdigest()])
    text = "\n".join(["AWS4-HMAC-SHA256", moment, scope, hashlib.sha256(canonical.encode()).hexdigest()])
    signature = f"AWS4{key['secret']}".encode()
    for part in [*scope.split("/"), text]:
        signature = hmac.digest(signature, part.encode(), "sha256")
    headers["authorization"] = (
        f"AWS4-HMAC-SHA256 Credential={key['access_key_id']}/{scope}, "
        f"SignedHeaders={names}, Signature={signature.hex()}"
    )
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(f"http://{address}/", body, headers), timeout=TIMEOUT) as reply:
        return json.load(reply)
