"""Jobs a second of one row: a producer with 16 tasks, then one worker at each concurrency.

A publishing run ends by the clock. A worker drains a backlog, which a short warm-up run has sized so that it takes
about as long. Its clock runs from the first handler's start until the server answers that it holds no job, so every
job that counts has a confirmed ack, however late a system sends its acks or in what batches. The wait for the server's last
answer is part of the measured time. The backlog consists of the published jobs, and more that are added in bulk.

A run counts only if the server held every confirmed job, the handler saw every job, and the server holds none
afterwards.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from processes import Failure

TASKS = 16
CONCURRENCIES = (8, 64)
PUBLISH_WARM_UP_S = 1
WORKER_WARM_UP_S = 2
#: A backlog is this much larger than the warm-up's speed calls for, so that few runs end early.
BACKLOG_MARGIN = 1.1
#: A worker takes over the published jobs if they are at most this multiple of the backlog that it needs.
TAKE_OVER_MAX = 1.25
#: The jobs of one `fill` command: few enough that the slowest system answers in time.
FILL_JOBS_MAX = 20_000
#: The shortest and the longest pause between two counts.
POLL_MIN_S, POLL_MAX_S = 0.05, 2
#: A worker that acks nothing for this long is stuck.
STALL_MAX_S = 20


@dataclass(frozen=True)
class Run:
    jobs: int
    seconds: float

    @property
    def rate(self):
        return self.jobs / self.seconds


def measure(row, concurrencies, start_program, seconds):
    """Yields each case, which is "publish" or a concurrency, with its `Run`."""
    # One producer would leave the server idle while it builds its next batch, so a second one helps to fill.
    with start_program("producer") as producer, start_program("helper") as helper:
        producers = [producer, helper]
        speeds = {
            concurrency: warm_up(row, concurrency, producers, start_program, min(seconds, WORKER_WARM_UP_S))
            for concurrency in concurrencies
        }

        # One job from each task opens the connections, which can take a peer longer than the warm-up.
        producer.ask("publish", "connect", tasks=TASKS, warm_up_s=0, measured_s=0)
        published = producer.ask(
            "publish", "published", tasks=TASKS, warm_up_s=PUBLISH_WARM_UP_S, measured_s=seconds
        )
        unused = published["jobs"]
        expect_stored(producer, "published", unused)
        yield "publish", Run(published["measured"], seconds)

        for concurrency, speed in speeds.items():
            jobs = round(speed * seconds * BACKLOG_MARGIN)
            queue, stored = f"backlog{concurrency}", 0
            if 0 < unused <= TAKE_OVER_MAX * jobs:
                queue, stored, unused = "published", unused, 0
            jobs = max(jobs, stored)
            with start_program(f"worker{concurrency}") as worker:
                fill(producers, queue, stored, jobs)
                run, _ = drain(producer, worker, queue, jobs, concurrency)
            yield concurrency, run


def warm_up(row, concurrency, producers, start_program, seconds):
    """The jobs a second of a short run. Only its second half counts, because a new process starts slowly."""
    queue = f"warm-up{concurrency}"
    jobs = max(round(row.guess[CONCURRENCIES.index(concurrency)] * seconds), 5 * concurrency)
    with start_program(queue) as worker:
        fill(producers, queue, 0, jobs)
        _, starts = drain(producers[0], worker, queue, jobs, concurrency)
    later = sorted(starts)[jobs // 2 :]
    return (len(later) - 1) / (later[-1] - later[0])


def fill(producers, queue, first, end):
    """Publishes the ids from `first` to `end`, an equal share from each producer. The queue has the lower ones."""

    def publish(producer, low, high):
        for start in range(low, high, FILL_JOBS_MAX):
            producer.ask("fill", queue, first=start, end=min(start + FILL_JOBS_MAX, high))

    # An empty fill creates the queue, so that the producers don't race to do it.
    producers[0].ask("fill", queue, first=0, end=0)
    bounds = [first + (end - first) * number // len(producers) for number in range(len(producers) + 1)]
    with ThreadPoolExecutor(len(producers)) as threads:
        list(threads.map(publish, producers, bounds, bounds[1:]))
    expect_stored(producers[0], queue, end)


def expect_stored(producer, queue, jobs):
    stored = producer.ask("count", queue)["jobs"]
    if stored != jobs:
        raise Failure(f"{jobs} jobs were confirmed, but the server holds {stored}")


def drain(producer, worker, queue, jobs, concurrency):
    """Has the worker empty the queue. Returns the `Run`, and when each job's handler started."""
    worker.ask("work", queue, jobs=jobs, concurrency=concurrency)
    empty_at = wait_until_empty(producer, worker, queue, jobs)
    starts = handler_starts(worker, queue)
    # With its defaults, Celery acks a job before it runs, so the last handler can start after the last ack.
    return Run(jobs, max(empty_at, max(starts)) - min(starts)), starts


def wait_until_empty(producer, worker, queue, jobs):
    """Returns when the server answered that it holds no job, in seconds since the Unix epoch.

    A count takes time from the server; PostgreSQL reads the whole table for it. So each pause is a third of the time
    that the remaining jobs should take, which needs few counts and still sees the end soon.
    """
    began = progressed = time.time()
    left, pause = jobs, 4 * POLL_MIN_S
    while True:
        time.sleep(pause)
        before, left = left, producer.ask("count", queue)["jobs"]
        now = time.time()
        if left == 0:
            return now
        if left < before:
            progressed = now
            elapsed = now - began
            remaining_s = left * elapsed / (jobs - left)
            # An early estimate is too long, because it includes the worker's start; `elapsed` limits its effect.
            pause = max(min(remaining_s / 3, elapsed / 2, POLL_MAX_S), POLL_MIN_S)
        elif now - progressed > STALL_MAX_S:
            raise worker.failure(f"left {left} of {jobs} jobs without an ack")


def handler_starts(worker, queue):
    """When each job's handler started. It waits for the last ones, as Celery may ack first."""
    deadline = time.time() + STALL_MAX_S
    while True:
        starts, _ = worker.times(queue)
        if not (missing := starts.count(0)):
            return starts
        if time.time() > deadline:
            raise worker.failure(
                f"never handled {missing} of {len(starts)} jobs, although the queue is empty"
            )
        time.sleep(POLL_MIN_S)
