"""Stubs that grpcio-tools generates, used as in the README: no optional field, and one call for each job.

Such a stream gets one job at a time, so each slot is a thread with its own stream. BBQ's client only does what is not
measured: it creates, fills and counts the queues.
"""

import threading
import tomllib
from pathlib import Path

import grpc
import with_bbq_threads
from bbq.v1.queue_service_pb2 import AckRequest, PublishRequest, SubscribeRequest
from bbq.v1.queue_service_pb2_grpc import QueueServiceStub


class System(with_bbq_threads.System):
    def __init__(self, profile, settings):
        super().__init__(profile, settings)
        values = tomllib.loads(Path(profile).read_text())
        tls = grpc.ssl_channel_credentials(Path(profile).with_name("ca.pem").read_bytes())
        self.queues = QueueServiceStub(grpc.secure_channel(values["url"].removeprefix("https://"), tls))
        self.token = [("authorization", "Bearer " + values["token"])]

    def publish(self, queue, publishing):
        def publish(body):
            self.queues.Publish(
                PublishRequest(queue=queue, messages=[{"body": body.encode()}]), metadata=self.token
            )

        return publishing.in_threads(publish)

    def work(self, queue, concurrency, times):
        def consume():
            for response in self.queues.Subscribe(SubscribeRequest(queue=queue), metadata=self.token):
                for delivery in response.deliveries:
                    times.handle(delivery.message.body)
                    self.queues.Ack(AckRequest(queue=queue, receipts=[delivery.receipt]), metadata=self.token)

        for _ in range(concurrency):
            threading.Thread(target=consume, daemon=True).start()
