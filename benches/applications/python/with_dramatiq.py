"""Dramatiq on Redis. driver/rows.py describes the tuned settings for the page, and sets its environment."""

import functools
from concurrent.futures import ThreadPoolExecutor

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import Retries
from workload import body


class System:
    def __init__(self, address, settings):
        middleware = [Retries()] if settings == "tuned" else None
        self.broker = RedisBroker(url=f"redis://{address}", middleware=middleware)
        self.broker.emit_after("process_boot")
        self.open = functools.cache(lambda queue: self.actor(queue, lambda text: None))

    def actor(self, queue, handler):
        return dramatiq.actor(handler, broker=self.broker, actor_name=queue, queue_name=queue)

    def publish(self, queue, publishing):
        return publishing.in_threads(self.open(queue).send)

    def fill(self, queue, ids):
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(self.open(queue).send, map(body, ids)))

    def count(self, queue):
        # This hash keeps a message until it is acked.
        return self.broker.client.hlen(f"dramatiq:{queue}.msgs")

    def work(self, queue, concurrency, times):
        self.actor(queue, times.handle)
        dramatiq.Worker(self.broker, worker_threads=concurrency).start()
