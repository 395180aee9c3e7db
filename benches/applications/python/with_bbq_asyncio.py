"""BBQ's AsyncClient with its default settings. The event loop has its own thread; the main thread reads commands."""

import asyncio
import functools
import threading

from bbq_client import AsyncClient, Message, proto
from workload import batches


class System:
    def __init__(self, profile, _settings):
        async def connect():
            return await AsyncClient.connect(profile)

        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.client = self.start(connect()).result()
        self.open = functools.cache(lambda queue: self.start(self.client.ensure_queue(queue)).result())
        self.workers = []

    def start(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def publish(self, queue, publishing):
        return self.start(publishing.in_tasks(functools.partial(self.client.publish, queue))).result()

    def fill(self, queue, ids):
        for bodies in batches(ids):
            self.start(self.client.publish_all(queue, bodies)).result()

    def count(self, queue):
        stats = self.start(self.client.call(proto.GetQueueRequest(name=queue))).result().queue.stats
        return stats.ready + stats.scheduled + stats.retrying + stats.leased

    def echo(self, queue, concurrency):
        async def handler(job):
            return job.body

        self.workers.append(self.start(self.client.work(queue, handler, concurrency=concurrency)))

    def round_trips(self, queue, round_trips):
        async def call(text):
            await self.client.publish(queue, Message(text, id=text[:32]))
            return (await self.client.wait_for_message(queue, text[:32])).result.decode()

        return self.start(round_trips.in_tasks(call)).result()

    def work(self, queue, concurrency, times):
        async def handler(job):
            await times.handle_async(job.body)

        options = {"concurrency": concurrency} if concurrency else {}
        worker = self.start(self.client.work(queue, handler, **options))
        # Raising in the callback logs the worker's failure.
        worker.add_done_callback(lambda ended: ended.result())
        self.workers.append(worker)
