"""The scenario `scripted`: a worker and publisher that the test host steers through standard input."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import sys
import threading

from bbq_client import AsyncClient, AsyncDelivery, BbqError, Permanent, Profile, RetryAfter, Snooze


async def scripted(profile: Profile, queue: str, concurrency: int) -> None:
    loop = asyncio.get_running_loop()
    waiting: dict[int, asyncio.Future[str]] = {}
    connected: asyncio.Future[AsyncClient] = loop.create_future()
    publishing: set[asyncio.Task[None]] = set()

    async def publish(label: str, size: str) -> None:
        try:
            await (await connected).publish(f"{queue}-out", os.urandom(int(size)))
        except BbqError as error:
            print("failed", label, *f"{type(error).__name__}: {error}".split(), flush=True)
        else:
            print("published", label, flush=True)

    def on_line(line: str) -> None:
        first, _, rest = line.partition(" ")
        if first == "publish":
            publishing.add(task := asyncio.create_task(publish(*rest.split())))
            task.add_done_callback(publishing.discard)
        elif (future := waiting.pop(int(first), None)) and not future.done():
            future.set_result(rest)

    def read_lines() -> None:
        # Not `sys.stdin`, whose lock a daemon thread must not hold when the interpreter exits.
        for line in open(sys.stdin.fileno(), "rb", closefd=False):
            loop.call_soon_threadsafe(on_line, line.decode(errors="replace").rstrip("\n"))
        os._exit(0)

    async def handler(job: AsyncDelivery) -> None:
        waiting[job.sequence] = future = loop.create_future()
        print("start", job.sequence, job.attempt, flush=True)
        try:
            verb, _, argument = (await future).partition(" ")
        except asyncio.CancelledError:
            print("cancelled", job.sequence, flush=True)
            return
        match verb:
            case "fail":
                raise RuntimeError(argument)
            case "permanent":
                raise Permanent("a permanent failure")
            case "retry-after":
                raise RetryAfter(float(argument) / 1000)
            case "snooze":
                raise Snooze(float(argument) / 1000)

    threading.Thread(target=read_lines, daemon=True).start()
    async with AsyncClient.connect(profile, wait=math.inf) as client:
        connected.set_result(client)
        stopped = asyncio.Event()
        if not concurrency:
            loop.add_signal_handler(signal.SIGTERM, stopped.set)
        print("ready", file=sys.stderr, flush=True)
        await (client.work(queue, handler, concurrency=concurrency) if concurrency else stopped.wait())
