"""Jobs a second of one row: a producer with 16 tasks, then one worker at each concurrency.

A publishing run ends by the clock. A worker drains a backlog that is sized by its speed in the previous round, so
that it takes about as long. A run counts only if the server held every confirmed job, the handler saw every job,
and the server holds none afterwards.
"""

import time

from processes import Failure

TASKS = 16
CONCURRENCIES = (8, 64)
CASES = ("publish", *CONCURRENCIES)
#: The length of a run's warm-up, as a multiple of its measured part: in time for a producer, and in jobs for a worker.
WARM_UP = {"node": 1.5, "python": 0.25, "go": 0.25}
BACKLOG_MAX = 300_000
#: A worker that acks nothing for this long is stuck.
STALL_MAX_S = 20


def measure(row, rates, start_program, seconds):
    """Runs each case once, and appends its jobs a second to `rates[case]`."""
    warm_up = WARM_UP[row.language]
    with start_program("producer") as producer:
        # One job from each task opens the connections, which can take a peer longer than the warm-up.
        producer.ask("publish", "connect", tasks=TASKS, warm_up_s=0, measured_s=0)
        queue = "published"
        published = producer.ask("publish", queue, tasks=TASKS, warm_up_s=seconds * warm_up, measured_s=seconds)
        stored = published["jobs"]
        expect_stored(producer, queue, stored)
        rates["publish"].append(published["measured"] / seconds)

        for concurrency, guess in sorted(zip(CONCURRENCIES, row.guess), reverse=True):
            expected_rate = rates[concurrency][-1] if rates[concurrency] else guess
            jobs = min(max(round(expected_rate * seconds * (1 + warm_up)), 5 * concurrency), BACKLOG_MAX)
            # The first worker takes over the published jobs, unless they would keep it busy for too long.
            if not 0 < stored <= 1.2 * jobs:
                queue, stored = f"backlog{concurrency}", 0
            jobs = max(jobs, stored)
            with start_program(f"worker{concurrency}") as worker:
                producer.ask("fill", queue, first=stored, end=jobs)
                expect_stored(producer, queue, jobs)
                worker.ask("work", queue, jobs=jobs, concurrency=concurrency)
                wait_until_empty(producer, worker, queue, jobs)
                rates[concurrency].append(rate(handler_starts(worker, queue), warm_up))
            stored = 0


def expect_stored(producer, queue, jobs):
    stored = producer.ask("count", queue)["jobs"]
    if stored != jobs:
        raise Failure(f"{jobs} jobs were confirmed, but the server holds {stored}")


def wait_until_empty(producer, worker, queue, jobs):
    """Polls rarely, and more often towards the end, because a count takes time from the server."""
    start = progressed = time.monotonic()
    left, pause = jobs, 0.2
    while left:
        time.sleep(pause)
        before, left, now = left, producer.ask("count", queue)["jobs"], time.monotonic()
        if left < before:
            progressed = now
            pause = min(max(0.5 * left * (now - start) / (jobs - left), 0.03), 0.4)
        elif now - progressed > STALL_MAX_S:
            raise worker.failure(f"left {left} of {jobs} jobs without an ack")


def handler_starts(worker, queue):
    """The sorted times at which the handlers started. It waits for the last ones, as Celery may ack first."""
    deadline = time.monotonic() + STALL_MAX_S
    while True:
        starts, _ = worker.times(queue)
        if not (missing := starts.count(0)):
            return sorted(starts)
        if time.monotonic() > deadline:
            raise worker.failure(f"never handled {missing} of {len(starts)} jobs, although the queue is empty")
        time.sleep(0.05)


def rate(starts, warm_up):
    measured = starts[round(len(starts) * warm_up / (1 + warm_up)) :]
    return (len(measured) - 1) / (measured[-1] - measured[0])
