"""Drains a queue of 1 KiB messages in each consumption mode. Prints the rate and the client's CPU time."""

import argparse
import asyncio
import itertools
import os
import secrets
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from bbq_client import AsyncClient, AsyncDelivery, Client, Delivery, Profile, proto

MODES = ["receive", "receive-later", "subscribe", "subscribe-later", "work-publish", "work"]


def stop_after(count: int) -> Callable[[], None]:
    handled = itertools.count(1)
    return lambda: os.kill(os.getpid(), signal.SIGTERM) if next(handled) == count else None


@contextmanager
def measured(name: str, count: int) -> Iterator[None]:
    started, cpu = time.perf_counter(), time.process_time()
    yield
    rate, cost = count / (time.perf_counter() - started), (time.process_time() - cpu) / count * 1e6
    print(f"{name:32} {rate:7.0f} messages/s {cost:6.0f} µs CPU/message", flush=True)


def drain_blocking(profile: Profile, mode: str, queue: str, count: int) -> None:
    handled = stop_after(count)

    def handle(job: Delivery) -> None:
        if mode == "work-publish":
            job.ack_and_publish(f"{queue}-results", "done")
        handled()

    ack = Delivery.ack_later if mode.endswith("later") else Delivery.ack
    with Client.connect(profile) as client, measured(f"blocking/{mode}", count):
        if mode.startswith("receive"):
            for _ in range(count):
                (job,) = client.receive(queue, wait=10)
                ack(job)
        elif mode.startswith("subscribe"):
            with client.subscribe(queue) as jobs:
                for job in itertools.islice(jobs, count):
                    ack(job)
        else:
            client.work(queue, handle)


async def drain_async(profile: Profile, mode: str, queue: str, count: int) -> None:
    handled = stop_after(count)

    async def handle(job: AsyncDelivery) -> None:
        if mode == "work-publish":
            await job.ack_and_publish(f"{queue}-results", "done")
        handled()

    async def ack(job: AsyncDelivery) -> None:
        if mode.endswith("later"):
            job.ack_later()
        else:
            await job.ack()

    async with AsyncClient.connect(profile) as client:
        with measured(f"async/{mode}", count):
            if mode.startswith("receive"):
                for _ in range(count):
                    (job,) = await client.receive(queue, wait=10)
                    await ack(job)
            elif mode.startswith("subscribe"):
                async with client.subscribe(queue) as jobs:
                    for _ in range(count):
                        await ack(await anext(jobs))
            else:
                await client.work(queue, handle)


@contextmanager
def filled_queue(profile: Profile, count: int) -> Iterator[str]:
    queue = f"speed-{secrets.token_hex(4)}"
    names = queue, f"{queue}-results"
    with Client.connect(profile) as client:
        for name in names:
            client.ensure_queue(name)
        for at in range(0, count, 1000):
            client.publish_all(queue, [secrets.token_bytes(1024)] * min(count - at, 1000))
    try:
        yield queue
    finally:
        with Client.connect(profile) as client:
            for name in names:
                client.call(proto.DeleteQueueRequest(name=name))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=1000)
    parser.add_argument("--only", default="", help="a substring of the cases to run, such as blocking/work")
    options, profile = parser.parse_args(), Profile.find()
    for style, mode in itertools.product(["blocking", "async"], MODES):
        if options.only in f"{style}/{mode}":
            with filled_queue(profile, options.messages) as queue:
                if style == "blocking":
                    drain_blocking(profile, mode, queue, options.messages)
                else:
                    asyncio.run(drain_async(profile, mode, queue, options.messages))


if __name__ == "__main__":
    main()
