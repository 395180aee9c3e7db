"""A job is acked only after all the work that its handler returned has finished."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import io
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

from bbq_client import Client
from fake_server import TIMEOUT, ClientTest, Code, StatusError

Handler = Callable[[Any], Any]


class AsyncioClient(ClientTest):
    async def work(self, handler: Handler) -> list[tuple[str, str]]:
        """Runs `handler` on one job. Returns the server's log, to which `send` adds its own entry."""
        self.server.settled.clear()
        self.server.deliver("a")
        working = asyncio.create_task(self.client.work("q", handler))
        await self.until(lambda: working.done() or self.is_settled())
        await asyncio.gather(*(worker.stop_and_wait() for worker in self.client._state.workers))
        await working
        await self.until(lambda: self.server.streams == 0)
        return self.server.settled

    def is_settled(self) -> bool:
        return any(kind != "ran" for kind, _ in self.server.settled)

    async def send(self, job: Any) -> None:
        # A round trip to the server, which a premature ack would overtake.
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.client.publish("r", "x"), self.loop))
        self.server.settled.append(("ran", job.receipt))

    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        self.loop = asyncio.get_running_loop()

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
        self.assertEqual(outcomes, dict.fromkeys(handlers, [("ran", "a"), ("ack", "a")]))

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
                self.assertEqual(await self.work(handler), [("nack", "a")], reason)
            self.assertIn(reason, self.server.nacks[-1].reason)

    async def test_a_generator_function_is_rejected_before_subscribing(self) -> None:
        def generator(job: Any) -> Iterator[None]:
            yield

        async def async_generator(job: Any) -> AsyncIterator[None]:
            yield

        handlers: list[Any] = [generator, async_generator, functools.partial(generator), None]
        handlers += [contextlib.contextmanager(generator), contextlib.asynccontextmanager(async_generator)]
        for handler in handlers:
            with self.assertRaisesRegex(TypeError, "generator function|not callable"):
                await self.work(handler)
        self.assertEqual(self.server.subscribed, [])

    async def test_a_wrapped_coroutine_can_settle_its_job(self) -> None:
        async def awaits(job: Any) -> None:
            await job.ack_and_publish("r", "x")

        async def forgets_to_await(job: Any) -> None:
            job.ack_and_publish("r", "x")

        async def reject(request: Any) -> None:
            raise StatusError(Code.NOT_FOUND, "QUEUE_NOT_FOUND")

        for settle in (awaits, forgets_to_await):
            self.server.on_transact = None
            self.assertEqual(await self.work(lambda job: settle(job)), [("transact", "a")])
            self.server.on_transact = reject
            with self.assertLogs("bbq_client", "WARNING"):
                self.assertEqual(await self.work(lambda job: settle(job)), [("nack", "a")])

    async def test_a_returned_coroutine_is_cancelled_when_its_lease_is_lost(self) -> None:
        started = threading.Event()

        async def hang() -> None:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                # With the blocking client, this runs in another thread than the server.
                self.loop.call_soon_threadsafe(self.server.deliver, "b")

        working = asyncio.create_task(self.work(lambda job: hang() if job.receipt == "a" else None))
        await self.until(lambda: started.is_set() or working.done())
        self.server.lose("a")
        self.assertEqual(await working, [("ack", "b")])

    async def test_a_plain_value_is_acked(self) -> None:
        cycle: list[Any] = []
        cycle.append(cycle)
        deep: list[Any] = []
        for _ in range(5_000):
            deep = [deep]
        rows = [{"id": index} for index in range(200_000)]
        # A database cursor is an iterator, too, and a file is also a context manager.
        for value in (7, "text", [1, 2], {"a": 1}, iter([1]), io.StringIO("x"), cycle, deep, rows):
            self.assertEqual(await self.work(lambda job: value), [("ack", "a")])


class BlockingClient(AsyncioClient):
    async def work(self, handler: Handler) -> list[tuple[str, str]]:
        self.server.settled.clear()
        self.server.deliver("a")
        client = await asyncio.to_thread(Client.connect, self.profile)
        working = asyncio.create_task(asyncio.to_thread(client.work, "q", handler))
        try:
            await self.until(lambda: working.done() or self.is_settled())
        finally:
            await asyncio.to_thread(client.close)
        await asyncio.wait_for(working, TIMEOUT)
        await self.until(lambda: self.server.streams == 0)
        return self.server.settled
