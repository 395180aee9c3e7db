"""Celery on Redis. Only `echo` has a result backend. driver/rows.py describes the tuned settings for the page."""

import os
import sys

import redis
from celery import Celery
from workload import batches

TUNED = {
    "task_acks_late": True,
    "task_reject_on_worker_lost": True,
    "task_ignore_result": True,
    "broker_pool_limit": 16,
    "worker_prefetch_multiplier": 64,
    "worker_disable_rate_limits": True,
    "worker_enable_remote_control": False,
}
# With `appendfsync always`, the gevent pool was slower than threads, and prefork about as fast.
TUNED_FLAGS = ["--pool=threads", "--without-gossip", "--without-mingle", "--without-heartbeat"]


class System:
    def __init__(self, address, settings):
        self.app = Celery("benchmark", broker=f"redis://{address}")
        self.redis = redis.Redis.from_url(f"redis://{address}")
        self.flags = []
        if settings == "tuned":
            self.app.conf.update(TUNED)
            self.flags = TUNED_FLAGS
        self.times = None

        @self.app.task(name="job", lazy=False)
        def job(text):
            self.times.handle(text)

        @self.app.task(name="echo", lazy=False, ignore_result=False)
        def echo(text):
            return text

        self.job, self.echo_job = job, echo

    def open(self, queue):
        """Celery creates a queue at its first use."""

    def publish(self, queue, publishing):
        return publishing.in_threads(lambda text: self.job.apply_async((text,), queue=queue))

    def fill(self, queue, ids):
        with self.app.producer_or_acquire() as producer:
            for bodies in batches(ids):
                with producer.batch():
                    for text in bodies:
                        self.job.apply_async((text,), queue=queue, producer=producer)

    def count(self, queue):
        return sum(self.redis.pipeline().llen(queue).hlen("unacked").execute())

    def echo(self, queue, concurrency):
        self.app.conf.result_backend = self.app.conf.broker_url
        self.work(queue, concurrency, None)

    def round_trips(self, queue, round_trips):
        self.app.conf.result_backend = self.app.conf.broker_url
        return round_trips.in_threads(
            lambda text: self.echo_job.apply_async((text,), queue=queue).get(timeout=60)
        )

    def work(self, queue, concurrency, times):
        self.times = times
        # The worker needs a main thread, and this one has to answer commands.
        if os.fork() == 0:
            os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
            self.app.worker_main(["worker", f"--queues={queue}", f"--concurrency={concurrency}", *self.flags])
            sys.exit()
