"""The scenario `scripted`: a worker and publisher that the test host steers through standard input."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import sys
import threading
from contextlib import suppress

from bbq_client import AsyncClient, AsyncDelivery, BbqError, Permanent, Profile, RetryAfter, Snooze


async def scripted(profile: Profile, queue: str, concurrency: int) -> None:
    loop = asyncio.get_running_loop()
    # The lines for the handlers of each sequence, oldest handler first.
    waiting: dict[int, list[asyncio.Queue[str]]] = {}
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
        elif handlers := waiting.get(int(first)):
            (handlers[0] if rest == "stubborn" else handlers.pop(0)).put_nowait(rest)

    def read_lines() -> None:
        # Not `sys.stdin`, whose lock a daemon thread must not hold when the interpreter exits.
        for line in open(sys.stdin.fileno(), "rb", closefd=False):
            loop.call_soon_threadsafe(on_line, line.decode(errors="replace").rstrip("\n"))
        os._exit(0)

    async def handler(job: AsyncDelivery) -> None:
        lines: asyncio.Queue[str] = asyncio.Queue()
        waiting.setdefault(job.sequence, []).append(lines)
        print("start", job.sequence, job.attempt, flush=True)
        verb, is_stubborn = "stubborn", False
        while verb == "stubborn":
            try:
                verb, _, argument = (await lines.get()).partition(" ")
            except asyncio.CancelledError:
                print("cancelled", job.sequence, flush=True)
                if is_stubborn:
                    continue
                with suppress(ValueError):
                    waiting[job.sequence].remove(lines)
                return
            if verb == "stubborn":
                is_stubborn = True
                print("stubborn", job.sequence, flush=True)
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
        grace = float(os.environ.get("BBQ_SCRIPTED_GRACE_MS", 25_000)) / 1000
        try:
            if concurrency:
                await client.work(
                    dict.fromkeys(queue.split(","), handler), concurrency=concurrency, grace=grace
                )
            else:
                await stopped.wait()
        except BbqError as error:
            print(error, file=sys.stderr, flush=True)
            os._exit(1)
    # `asyncio.run` would wait for a stubborn handler.
    if any(waiting.values()):
        os._exit(0)
