"""The callers that test_mesh.py runs in its pods. The first argument names one of the functions below.

They find the server by the clients' variables. The generated ones use only grpcio and the messages of the API.
"""

import itertools
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from bbq_client import Client, proto

# With several calls in flight, a kill of the leader nearly always interrupts a publish that is already stored.
THREADS = 8


def _say(*words):
    # One write, because threads share the output.
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def _channel():
    scheme, address = os.environ["BBQ_URL"].split("://")
    if scheme == "http":
        return grpc.insecure_channel(address)
    tls = grpc.ssl_channel_credentials(Path(os.environ["BBQ_CA_FILE"]).read_bytes())
    return grpc.secure_channel(
        address, tls, [("grpc.keepalive_time_ms", 10_000), ("grpc.http2.ping_timeout_ms", 10_000)]
    )


def _token():
    return [("authorization", f"Bearer {os.environ['BBQ_TOKEN']}")] if "BBQ_TOKEN" in os.environ else []


def _publish_until_sigterm(publish, threads):
    """Prints `confirmed BODY SECONDS` or `failed BODY ERROR` for each publish."""
    stopping, numbers = threading.Event(), itertools.count()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())

    def repeat():
        while not stopping.wait(0.02):
            body, started = str(next(numbers)), time.monotonic()
            try:
                publish(body)
            except Exception as error:
                _say("failed", body, repr(str(error)))
            else:
                _say("confirmed", body, time.monotonic() - started)

    with ThreadPoolExecutor(threads) as pool:
        for _ in range(threads):
            pool.submit(repeat)
        stopping.wait()


def generated_publisher(queue):
    """Never retries, and sends nothing by which the server could recognise a proxy's retry."""
    call = _channel().unary_unary("/bbq.v1.QueueService/Publish", proto.PublishRequest.SerializeToString)

    def publish(body):
        call(
            proto.PublishRequest(queue=queue, messages=[{"body": body.encode()}]),
            timeout=30,
            metadata=_token(),
        )

    _publish_until_sigterm(publish, THREADS)


def client_publisher(queue):
    with Client.connect() as client:
        _publish_until_sigterm(lambda body: client.publish(queue, body), 1)


def client_worker(queue):
    with Client.connect() as client:
        client.work(queue, lambda job: _say(job.body.decode()))


def ensure_queue(queue, max_attempts):
    with Client.connect() as client:
        client.ensure_queue(queue, max_attempts=int(max_attempts))


def call(method, *forged):
    """Makes one call with an empty request, and with `forged` as its x-forwarded-client-cert. Prints the status."""
    metadata = _token() + [("x-forwarded-client-cert", value) for value in forged]
    path = method if method.startswith("/") else f"/bbq.v1.{method}"
    response = _channel().unary_unary(path).future(b"", 30, metadata)
    if response.code() is grpc.StatusCode.OK and method.endswith("GetServer"):
        _say("OK", proto.GetServerResponse.FromString(response.result()).token_name)
    else:
        _say(response.code().name, response.details())


def cancel_long_polls(queue):
    """Cancels 3,000 calls just after their start, which is beyond the limit of a direct connection."""
    call = _channel().unary_unary("/bbq.v1.QueueService/Receive", proto.ReceiveRequest.SerializeToString)
    request = proto.ReceiveRequest(queue=queue, wait={"seconds": 20})
    for _ in range(30):
        polls = [call.future(request, metadata=_token()) for _ in range(100)]
        # The answer to a later call shows that the earlier ones have reached the server.
        call(proto.ReceiveRequest(queue=queue), metadata=_token())
        for poll in polls:
            poll.cancel()


def subscribers(queue, count):
    """Opens `count` streams, prints the errors of those that were refused, and keeps them open."""
    call = _channel().unary_stream("/bbq.v1.QueueService/Subscribe", proto.SubscribeRequest.SerializeToString)
    streams = [call(proto.SubscribeRequest(queue=queue), metadata=_token()) for _ in range(int(count))]
    for stream in streams:
        stream.initial_metadata()
    _say("subscribed; errors:", {stream.details() for stream in streams if stream.done()})
    signal.pause()


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
