# The least that a consumer can do: it neither nacks nor subscribes again.
import os, grpc
from bbq.v1.queue_service_pb2 import AckRequest, SubscribeRequest
from bbq.v1.queue_service_pb2_grpc import QueueServiceStub

tls = grpc.ssl_channel_credentials(open("bbq-data/ca.pem", "rb").read())
token = grpc.access_token_call_credentials(os.environ["TOKEN"])
with grpc.secure_channel("localhost:6789", grpc.composite_channel_credentials(tls, token)) as channel:
    queues = QueueServiceStub(channel)
    for response in queues.Subscribe(SubscribeRequest(queue="jobs")):
        for delivery in response.deliveries:
            print(delivery.message.body.decode(), flush=True)
            queues.Ack(AckRequest(queue="jobs", receipts=[delivery.receipt]))
