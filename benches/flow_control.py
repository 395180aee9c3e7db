"""Measures fairness, rate limits, schedules and circuit breakers at full size, with the Python client.

`make bench-flow-control` runs it. Arguments select scenarios by name. It exits with 1 if one misses its goal.
"""

import asyncio
import logging
import re
import statistics
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from bbq_client import AsyncClient, CircuitBreaker, Message, RateLimit, proto
from support import Cluster

# Keeps the ports away from those of a server with default settings.
FIRST_NODE_INDEX = 100
SCENARIO_TIMEOUT = 600


def connect(cluster):
    return AsyncClient.connect(cluster.nodes[0].data / "client.toml")


@asynccontextmanager
async def served(nodes, settings=()):
    with Cluster(nodes, settings, FIRST_NODE_INDEX) as cluster:
        async with connect(cluster) as client:
            yield cluster, client


@asynccontextmanager
async def working(cluster, handler):
    """A worker for the queue `jobs`, with default settings and a connection of its own."""
    async with connect(cluster) as client:
        worker = asyncio.create_task(client.work("jobs", handler))
        yield
    await worker


async def until(check):
    while not check():
        await asyncio.sleep(0.01)


async def fairness():
    async with served(1, [f"memory={256 << 20}"]) as (cluster, client):
        await client.ensure_queue("jobs")
        for _ in range(1000):
            await client.publish_all("jobs", [Message("x" * 200, fairness_key="large")] * 1000)
        arrivals, waits, is_busy = asyncio.Queue(), [], asyncio.Event()

        async def handler(job):
            if job.body == b"small":
                arrivals.put_nowait(time.monotonic())
            is_busy.set()
            await asyncio.sleep(0.005)

        async with working(cluster, handler):
            await is_busy.wait()
            for number in range(100):
                started = time.monotonic()
                await client.publish("jobs", Message("small", fairness_key=f"small-{number}"))
                waits.append(1000 * (await arrivals.get() - started))
        status = Path(f"/proc/{cluster.nodes[0].process.pid}/status").read_text()
        peak = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) // 1024
    print(f"behind 1,000,000 jobs of one key, 100 other keys waited {statistics.median(waits):.0f} ms (median),")
    print(f"at most {max(waits):.0f} ms; the server's memory peaked at {peak} of 256 MiB")
    return max(waits) <= 50 and peak <= 256


async def rate():
    async with served(3) as (cluster, client), AsyncExitStack() as workers:
        await client.ensure_queue("jobs", rate_limit=RateLimit(100))
        starts = []

        async def handler(_):
            starts.append(time.monotonic())

        for _ in range(20):
            await workers.enter_async_context(working(cluster, handler))
        await client.publish_all("jobs", ["x"] * 10_000)
        await asyncio.sleep(30)
        await asyncio.to_thread(lambda: cluster.leader().stop())
        await until(lambda: starts[-1] > starts[0] + 60)
    seconds = Counter(int(at - starts[0]) for at in starts if at < starts[0] + 60)
    gap = max(later - earlier for earlier, later in zip(starts, starts[1:]))
    print(f"at 100/s, 20 workers started {seconds.total()} jobs in a minute, at most {max(seconds.values())} a second;")
    print(f"killing the leader stopped them for {gap:.2f} s")
    return abs(seconds.total() - 6000) <= 120


async def schedules():
    async with served(3) as (cluster, client):
        await client.ensure_queue("jobs")
        due = int(time.time()) + 60
        cron = time.strftime("%S %M %H %d %m *", time.gmtime(due))
        for first in range(0, 10_000, 50):
            names = (f"schedule-{number}" for number in range(first, first + 50))
            await asyncio.gather(*(client.ensure_schedule(name, cron=cron, queue="jobs") for name in names))
        assert time.time() < due, "creating the schedules took over a minute"
        leader, fired = cluster.leader(), {}

        async def handler(job):
            fired[job.sequence] = job.attributes["bbq-schedule"]

        await asyncio.sleep(due - time.time())
        while not (before := (await client.call(proto.GetQueueRequest(name="jobs"))).queue.stats.ready):
            pass
        leader.stop()
        async with working(cluster, handler):
            await until(lambda: len(set(fired.values())) == 10_000)
            took = time.time() - due
        left = (await client.call(proto.GetQueueRequest(name="jobs"))).queue.stats.ready
    print(f"10,000 schedules published {len(fired) + left} messages, which were handled after {took:.1f} s;")
    print(f"the leader was killed after {before} had fired")
    return len(fired) + left == 10_000


async def outage():
    async with served(1) as (cluster, client):
        await client.ensure_queue("jobs", max_attempts=3, circuit_breaker=CircuitBreaker(5))
        await client.publish_all("jobs", ["x"] * 10_000)
        over_at, done, failures = time.monotonic() + 120, {}, 0

        async def handler(job):
            nonlocal failures
            await asyncio.sleep(0.02)
            if time.monotonic() < over_at:
                failures += 1
                raise ConnectionError("the database is down")
            done[job.sequence] = time.monotonic() - over_at

        async with working(cluster, handler):
            await until(lambda: len(done) == 10_000 or time.monotonic() > over_at + 120)
    seconds = Counter(map(int, done.values()))
    full_speed = min(second for second, count in seconds.items() if count >= 0.9 * max(seconds.values()))
    print(f"an outage of 2 min failed {failures} calls; {len(done)} of 10,000 jobs with 3 attempts were then done,")
    print(f"at 90 % of the top speed ({max(seconds.values())} a second) from second {full_speed + 1} on")
    return len(done) == 10_000 and full_speed < 10


logging.getLogger("bbq_client").setLevel(logging.ERROR)
SCENARIOS = {scenario.__name__: scenario for scenario in (fairness, rate, schedules, outage)}
names = sys.argv[1:] or SCENARIOS
missed = [name for name in names if not asyncio.run(asyncio.wait_for(SCENARIOS[name](), SCENARIO_TIMEOUT))]
sys.exit(f"missed the goal: {', '.join(missed)}" if missed else 0)
