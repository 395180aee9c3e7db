"""BBQ's blocking Client with its default settings."""

import functools
import threading

from bbq_client import Client, proto
from workload import batches


class System:
    def __init__(self, profile, _settings):
        self.client = Client.connect(profile)
        self.open = functools.cache(self.client.ensure_queue)

    def publish(self, queue, publishing):
        return publishing.in_threads(functools.partial(self.client.publish, queue))

    def fill(self, queue, ids):
        for bodies in batches(ids):
            self.client.publish_all(queue, bodies)

    def count(self, queue):
        stats = self.client.call(proto.GetQueueRequest(name=queue)).queue.stats
        return stats.ready + stats.scheduled + stats.retrying + stats.leased

    def work(self, queue, concurrency, times):
        def handler(job):
            times.handle(job.body)

        options = {"concurrency": concurrency} if concurrency else {}
        threading.Thread(target=self.client.work, args=(queue, handler), kwargs=options, daemon=True).start()
