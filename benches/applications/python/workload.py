"""What all Python systems share: the jobs' bodies, the publishing loop and the handlers."""

import asyncio
import base64
import itertools
import mmap
import os
import time
from concurrent.futures import ThreadPoolExecutor

ID_DIGITS = 8
PADDING = 192
BATCH = 1000
POOL_LENGTH = 1 << 22
POOL = base64.b64encode(os.urandom(POOL_LENGTH)).decode()


def body(job_id):
    offset = job_id * PADDING % POOL_LENGTH
    return f"{job_id:0{ID_DIGITS}}{POOL[offset : offset + PADDING]}"


def batches(ids):
    """The bodies of a range of ids, in lists of up to BATCH."""
    for start in range(0, len(ids), BATCH):
        yield [body(job_id) for job_id in ids[start : start + BATCH]]


class Publishing:
    """One timed run, in which each task waits for a publish to be confirmed before it starts the next."""

    def __init__(self, tasks, warm_up_s, measured_s):
        self.tasks = tasks
        self.ids = itertools.count()
        self.start = time.monotonic() + warm_up_s
        self.end = self.start + measured_s

    def in_threads(self, publish):
        def task(_):
            measured = 0
            while True:
                publish(body(next(self.ids)))
                if (now := time.monotonic()) >= self.end:
                    return measured
                measured += now >= self.start

        with ThreadPoolExecutor(self.tasks) as threads:
            measured = sum(threads.map(task, range(self.tasks)))
        return {"jobs": next(self.ids), "measured": measured}

    async def in_tasks(self, publish):
        async def task():
            measured = 0
            while True:
                await publish(body(next(self.ids)))
                if (now := time.monotonic()) >= self.end:
                    return measured
                measured += now >= self.start

        measured = sum(await asyncio.gather(*(task() for _ in range(self.tasks))))
        return {"jobs": next(self.ids), "measured": measured}


class RoundTrips(Publishing):
    """One timed run, in which each task publishes a job and waits for its result, which must be its body."""

    def __init__(self, tasks, warm_up_s, measured_s):
        super().__init__(tasks, warm_up_s, measured_s)
        self.latencies_ms = []

    def in_threads(self, call):
        def timed(text):
            began = time.monotonic()
            self.record(began, text, call(text))

        super().in_threads(timed)
        return {"latencies_ms": self.latencies_ms}

    async def in_tasks(self, call):
        async def timed(text):
            began = time.monotonic()
            self.record(began, text, await call(text))

        await super().in_tasks(timed)
        return {"latencies_ms": self.latencies_ms}

    def record(self, began, text, result):
        if result != text:
            raise ValueError("a job has another's result")
        if began >= self.start:
            self.latencies_ms.append(1000 * (time.monotonic() - began))


class Times:
    """When each job started and ended. The memory is shared, because Celery runs handlers in forked processes."""

    def __init__(self, jobs, durations_ms):
        self.values = memoryview(mmap.mmap(-1, 16 * jobs)).cast("d")
        self.durations_ms = durations_ms

    def handle(self, text):
        job_id = int(text[:ID_DIGITS])
        self.values[2 * job_id] = time.time()
        if self.durations_ms:
            time.sleep(self.durations_ms[job_id] / 1000)
            self.values[2 * job_id + 1] = time.time()

    async def handle_async(self, text):
        job_id = int(text[:ID_DIGITS])
        self.values[2 * job_id] = time.time()
        if self.durations_ms:
            await asyncio.sleep(self.durations_ms[job_id] / 1000)
            self.values[2 * job_id + 1] = time.time()
