"""A job is acked only after all the work that its handler returned has finished."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import io
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

from bbq_client import AsyncClient, Client, NotFound, proto
from servers import TIMEOUT, ServerTest

Handler = Callable[[Any], Any]


class AsyncioClient(ServerTest):
    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        self.loop = asyncio.get_running_loop()
        self.queue = await self.new_queue(max_attempts=1)
        self.log: list[str] = []

    async def start(self, handler: Handler) -> tuple[asyncio.Task[None], Callable[[], Awaitable[None]]]:
        """Returns a worker, and the function that stops it."""
        client = await AsyncClient.connect(self.profile)
        return asyncio.create_task(client.work(self.queue, handler)), client.close

    async def work(self, handler: Handler) -> list[str]:
        """Runs `handler` on one job. Returns what `send` has logged, followed by "ack" or the nack's reason."""
        self.log.clear()
        await self.client.publish(self.queue, "x")
        working, stop = await self.start(handler)
        try:
            async with asyncio.timeout(TIMEOUT):
                while not working.done() and await self.stored(self.queue):
                    await asyncio.sleep(0.005)
        finally:
            await stop()
        await working
        dead = f"{self.queue}.dead"
        with contextlib.suppress(NotFound):
            for failed in await self.stored(dead):
                await self.client.call(proto.PurgeQueueRequest(name=dead))
                return [*self.log, failed.last_failure.error]
        return [*self.log, "ack"]

    async def send(self, job: Any) -> None:
        # Round trips to the server, which a premature ack would overtake.
        for _ in range(2):
            stored = await asyncio.wrap_future(
                asyncio.run_coroutine_threadsafe(self.stored(self.queue), self.loop)
            )
        self.log.append("ran" if stored else "ran after the ack")

    async def test_returned_work_finishes_before_the_ack(self) -> None:
        send, loop = self.send, self.loop
        pool = self.enterContext(ThreadPoolExecutor(1))

        @functools.wraps(send)
        def decorated(job: Any) -> Any:
            return send(job)

        class CallableObject:
            def __call__(self, job: Any) -> Any:
                return send(job)

        class AwaitsToItself:
            def __init__(self, job: Any) -> None:
                self.job = job

            def __await__(self) -> Generator[Any, None, AwaitsToItself]:
                yield from send(self.job).__await__()
                return self

        async def returns_coroutine(job: Any) -> Any:
            return send(job)

        async def returns_task(job: Any) -> Any:
            return asyncio.create_task(send(job))

        async def returns_wait_sets(job: Any) -> Any:
            return await asyncio.wait([asyncio.create_task(send(job))], timeout=0)

        async def returns_cycle(job: Any) -> Any:
            tasks: list[Any] = []

            async def run() -> Any:
                await send(job)
                return tasks

            tasks.append(asyncio.create_task(run()))
            return tasks

        def submit(job: Any) -> Future[Any]:
            return asyncio.run_coroutine_threadsafe(send(job), loop)

        handlers: dict[str, Handler] = {
            "lambda": lambda job: send(job),
            "partial": functools.partial(lambda _, job: send(job), None),
            "decorator": decorated,
            "callable object": CallableObject(),
            "custom awaitable": AwaitsToItself,
            "async, returns a coroutine": returns_coroutine,
            "async, returns a task": returns_task,
            "concurrent future": submit,
            "concurrent future of a coroutine": lambda job: pool.submit(send, job),
            "task of the test's loop": lambda job: asyncio.run_coroutine_threadsafe(
                returns_task(job), loop
            ).result(),
            "list of coroutines": lambda job: [None, send(job)],
            "nested list": lambda job: [[send(job)]],
            "deque": lambda job: deque([send(job)]),
            "dict view": lambda job: {"x": send(job)}.values(),
            "dict key": lambda job: {submit(job): "x"},
            "namespace": lambda job: SimpleNamespace(result=send(job)),
            "one coroutine twice": lambda job: [[send(job)] * 2],
            "end of a large list": lambda job: [*range(200_000), send(job)],
            "asyncio.wait": returns_wait_sets,
            "task that returns its container": returns_cycle,
        }
        outcomes = {name: list(await self.work(handler)) for name, handler in handlers.items()}
        self.assertEqual(outcomes, dict.fromkeys(handlers, ["ran", "ack"]))

    async def test_returned_work_that_fails_or_cannot_run_is_nacked(self) -> None:
        async def fail() -> None:
            raise ValueError("no such customer")

        def generator() -> Iterator[None]:
            yield

        async def async_generator() -> AsyncIterator[None]:
            yield

        async def returns_generator(job: Any) -> Any:
            return generator()

        cancelled: Future[None] = Future()
        cancelled.cancel()
        release = threading.Event()
        self.addCleanup(release.set)
        thread = threading.Thread(target=release.wait, daemon=True)
        thread.start()
        cases: list[tuple[Handler, str]] = [
            (lambda job: fail(), "no such customer"),
            (lambda job: cancelled, "cancelled"),
            (lambda job: generator(), "returned a generator"),
            (returns_generator, "returned a generator"),
            (lambda job: async_generator(), "returned an async generator"),
            (lambda job: map(self.send, [job]), "returned a lazy iterator"),
            (lambda job: self.send, "returned a function"),
            (lambda job: [lambda: 1], "returned a function"),
            (lambda job: {"x": (generator(),)}, "returned a generator"),
            (lambda job: [[fail()]], "no such customer"),
            (lambda job: thread, "returned a thread"),
            (lambda job: contextlib.contextmanager(generator)(), "returned a context manager"),
            (lambda job: contextlib.asynccontextmanager(async_generator)(), "returned a context manager"),
        ]
        for handler, reason in cases:
            with self.assertLogs("bbq_client", "WARNING"):
                self.assertIn(reason, (await self.work(handler))[-1])

    async def test_a_generator_function_is_rejected_before_subscribing(self) -> None:
        def generator(job: Any) -> Iterator[None]:
            yield

        async def async_generator(job: Any) -> AsyncIterator[None]:
            yield

        handlers: list[Any] = [generator, async_generator, functools.partial(generator), None]
        handlers += [contextlib.contextmanager(generator), contextlib.asynccontextmanager(async_generator)]
        for handler in handlers:
            with self.assertRaisesRegex(
                TypeError, "generator function|not callable|pass a queue and a handler"
            ):
                await self.client.work(self.queue, handler)

    async def test_a_wrapped_coroutine_can_settle_its_job(self) -> None:
        async def awaits(job: Any, queue: str) -> None:
            await job.ack_and_publish(queue, "x")

        async def forgets_to_await(job: Any, queue: str) -> None:
            job.ack_and_publish(queue, "x")

        for settle in (awaits, forgets_to_await):
            out = await self.new_queue()
            self.assertEqual(await self.work(lambda job: settle(job, out)), ["ack"])
            self.assertEqual(len(await self.stored(out)), 1)
            with self.assertLogs("bbq_client", "WARNING"):
                self.assertIn("NotFound", (await self.work(lambda job: settle(job, "missing")))[-1])

    async def test_a_returned_coroutine_is_cancelled_when_its_lease_is_lost(self) -> None:
        async def hang() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                self.log.append("is lost" if jobs[0].is_lost else "is not lost")

        def handler(job: Any) -> Any:
            jobs.append(job)
            return hang()

        jobs: list[Any] = []
        await self.client.ensure_queue(self.queue, processing_timeout=1)
        self.assertEqual((await self.work(handler))[0], "is lost")

    async def test_a_plain_value_is_acked(self) -> None:
        cycle: list[Any] = []
        cycle.append(cycle)
        deep: list[Any] = []
        for _ in range(5_000):
            deep = [deep]
        rows = [{"id": index} for index in range(200_000)]
        # A database cursor is an iterator, too, and a file is also a context manager.
        for value in (7, "text", [1, 2], {"a": 1}, iter([1]), io.StringIO("x"), cycle, deep, rows):
            self.assertEqual(await self.work(lambda job: value), ["ack"])


class BlockingClient(AsyncioClient):
    async def start(self, handler: Handler) -> tuple[asyncio.Task[None], Callable[[], Awaitable[None]]]:
        client = await asyncio.to_thread(Client.connect, self.profile)
        working = asyncio.create_task(asyncio.to_thread(client.work, self.queue, handler))
        return working, lambda: asyncio.to_thread(client.close)
