"""Publishes the lines of the file JOBS, each `KEY,BODY`, until SIGTERM. It prints each outcome, and never retries."""

import os
import signal
import time

import grpc
from bbq.v1.queue_service_pb2 import PublishRequest
from bbq.v1.queue_service_pb2_grpc import QueueServiceStub

signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
if os.environ["SCHEME"] == "https":
    channel = grpc.secure_channel(
        os.environ["ADDRESS"], grpc.ssl_channel_credentials(open("bbq-data/ca.pem", "rb").read())
    )
else:
    channel = grpc.insecure_channel(os.environ["ADDRESS"])
queues = QueueServiceStub(channel)
for number, line in enumerate(open(os.environ["JOBS"])):
    if signals:
        break
    key, body = line.split(",")
    request = PublishRequest(
        queue=os.environ["QUEUE"], messages=[{"ordering_key": key, "body": body.encode()}]
    )
    try:
        queues.Publish(request, timeout=60, metadata=[("authorization", "Bearer " + os.environ["TOKEN"])])
        print("confirmed", number, flush=True)
    except grpc.RpcError as error:
        print("failed", number, time.strftime("%T"), error.code(), error.details(), flush=True)
    time.sleep(0.2)
