"""The scenarios about the client inside an application: handlers, helpers, tests, exits and processes."""

from __future__ import annotations

import asyncio
import contextvars
import io
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NoReturn
from unittest import mock

from bbq_client import (
    AsyncClient,
    AsyncDelivery,
    Client,
    Delivery,
    Message,
    Permanent,
    RetryAfter,
    Snooze,
    proto,
)
from bbq_client.testing import EphemeralServer, RecordingDelivery, run_handler
from harness import TIMEOUT, Harness, expect_equal, expect_error


def expect_in(label: str, part: str, text: str) -> None:
    if part not in text:
        raise AssertionError(f"{label} lacks {part!r}: {text!r:.1500}")


@contextmanager
def captured_log() -> Iterator[io.StringIO]:
    logger, text = logging.getLogger("bbq_client"), io.StringIO()
    logger.addHandler(handler := logging.StreamHandler(text))
    try:
        yield text
    finally:
        logger.removeHandler(handler)


async def peek(client: AsyncClient, queue: str) -> list[proto.PeekedMessage]:
    return list((await client.call(proto.PeekMessagesRequest(queue=queue, page_size=100))).messages)


async def work_until_empty(harness: Harness, handler: Any, **options: Any) -> None:
    """Without a prefetch, so that a message is leased only after the one before it is settled."""
    work = harness.client.work(harness.queue, handler, concurrency=1, max_in_flight=1, **options)
    working = asyncio.create_task(work)
    await harness.until(ready=0, leased=0, scheduled=0, retrying=0)
    expect_equal("whether the worker has ended by itself", working.done(), False)
    working.cancel()
    await asyncio.wait([working])


class Unprintable(Exception):
    def __str__(self) -> str:
        raise SystemExit


class Falsy(Exception):
    def __len__(self) -> int:
        return 0


def throw(error: BaseException) -> NoReturn:
    raise error


async def throw_later(error: BaseException) -> None:
    await asyncio.sleep(0)
    raise error


async def cancel_itself() -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    await asyncio.sleep(TIMEOUT)


async def await_cancelled_task() -> None:
    task = asyncio.create_task(asyncio.sleep(TIMEOUT))
    task.cancel()
    await task


async def fail_in_task_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(throw_later(KeyError("sku")))


def recurse() -> int:
    return recurse() + 1


def failed_future(error: BaseException) -> Future[None]:
    future: Future[None] = Future()
    future.set_exception(error)
    return future


# A handler's body, and a part of the reason of its nack.
FAILURES: list[tuple[Callable[[], object], str]] = [
    (lambda: sys.exit(3), "SystemExit: 3"),
    (lambda: throw(KeyboardInterrupt()), "KeyboardInterrupt"),
    (lambda: throw(BaseException("base")), "BaseException: base"),
    (lambda: throw(GeneratorExit()), "GeneratorExit"),
    (lambda: throw(StopIteration()), "StopIteration"),
    (lambda: throw(asyncio.CancelledError()), "CancelledError"),
    (lambda: throw(BaseExceptionGroup("group", [SystemExit(4)])), "SystemExit: 4"),
    (lambda: throw(Unprintable()), "Unprintable"),
    (lambda: throw(Falsy("falsy")), "Falsy: falsy"),
    (lambda: throw(ValueError("\ud800")), "ValueError"),
    (recurse, "RecursionError"),
    (cancel_itself, "CancelledError"),
    (await_cancelled_task, "CancelledError"),
    (fail_in_task_group, "KeyError: 'sku'"),
    (lambda: throw_later(SystemExit(5)), "SystemExit: 5"),
    (lambda: [throw_later(SystemExit(6)), asyncio.sleep(0)], "SystemExit: 6"),
    (lambda: failed_future(StopIteration()), "StopIteration"),
    (lambda: failed_future(Falsy("in a future")), "Falsy: in a future"),
    (lambda: Permanent("returned"), "Permanent: returned"),
    (lambda: (number for number in range(3)), "returned a generator"),
]


async def endings(harness: Harness) -> None:
    loop, finished = asyncio.get_running_loop(), []
    variable = contextvars.ContextVar("variable", default="unset")
    earlier_tasks: list[Any] = []

    async def work() -> None:
        # A premature ack would overtake these round trips, and the next message would start.
        for _ in range(2):
            queue = (await harness.client.call(proto.GetQueueRequest(name=harness.queue))).queue
        finished.append((queue.stats.leased, variable.get()))

    async def leave_traces() -> None:
        await work()
        variable.set("set")
        earlier_tasks.append(asyncio.current_task())
        earlier_tasks[-1].cancel()

    async def cancel_earlier_handler() -> None:
        earlier_tasks[-1].cancel()
        await work()

    successes: list[Callable[[], object]] = [
        leave_traces,
        cancel_earlier_handler,
        lambda: {"work": [work()]},
        lambda: asyncio.run_coroutine_threadsafe(work(), loop),
        work,
    ]
    bodies = [body for body, _ in FAILURES] + successes

    def blocking(job: Delivery) -> object:
        return bodies[int(job.body)]()

    async def asynchronous(job: AsyncDelivery) -> object:
        return bodies[int(job.body)]()

    def blocking_middleware(job: Delivery, next: Callable[[], None]) -> None:
        next()

    name = harness.queue
    for index, (handler, middleware) in enumerate(
        [(blocking, []), (asynchronous, []), (asynchronous, [blocking_middleware])]
    ):
        harness.queue = f"{name}-{index}"
        finished.clear()
        await harness.create(max_attempts=1)
        await harness.publish_numbers(len(bodies))
        with captured_log():
            await work_until_empty(harness, handler, middleware=middleware)
        harness.queue += ".dead"
        await harness.until(ready=len(FAILURES))
        for dead in await peek(harness.client, harness.queue):
            number = int(dead.message.body)
            expect_in(f"the reason of ending {number}", FAILURES[number][1], dead.last_failure.error)
        expect_equal("the leases and context during the work", finished, [(1, "unset")] * len(successes))


def look_up_price(job: Delivery) -> int:
    prices: dict[str, int] = {}
    return prices["sku"]


async def failure_report(harness: Harness) -> None:
    await harness.create(max_attempts=1)
    await harness.publish_numbers(1)
    with captured_log() as log:
        await work_until_empty(harness, lambda job: look_up_price(job))
    for part in ("Traceback", "KeyError: 'sku'", "look_up_price"):
        expect_in("the log", part, log.getvalue())
    harness.queue += ".dead"
    await harness.until(ready=1)
    (dead,) = await peek(harness.client, harness.queue)
    first, inner, outer = dead.last_failure.error.splitlines()
    expect_equal("the first line", first, "KeyError: 'sku'")
    expect_in("the innermost frame", "in look_up_price", inner)
    expect_in("the outermost frame", "in <lambda>", outer)
    name = f"conformance@{socket.gethostname()}:{os.getpid()}"
    expect_equal("the worker's name", dead.last_failure.consumer_name, name)


@dataclass
class Order:
    id: int
    items: list[str]


async def helpers(harness: Harness) -> None:
    await json_and_middleware(harness)
    await topics(harness)


async def json_and_middleware(harness: Harness) -> None:
    seen: list[object] = []

    async def outer(job: AsyncDelivery, next: Callable[[], Awaitable[None]]) -> None:
        seen.append("outer")
        try:
            await next()
        except Exception as error:
            seen.append(f"outer saw {type(error).__name__}")
            raise

    def inner(job: Delivery, next: Callable[[], None]) -> None:
        seen.append("inner")
        try:
            next()
        except Exception as error:
            seen.append(f"inner saw {type(error).__name__}")
            raise

    def handler(job: Delivery) -> None:
        seen.append((job.json(Order), job.attributes))

    await harness.create()
    await harness.client.publish_all(harness.queue, [Message.json(Order(7, ["🍖"])), "{"])
    with captured_log():
        await work_until_empty(harness, handler, middleware=[outer, inner])
    success = ["outer", "inner", (Order(7, ["🍖"]), {"content-type": "application/json"})]
    failure = ["outer", "inner", "inner saw InvalidJson", "outer saw InvalidJson"]
    expect_equal("the calls", seen, success + failure)
    (dead,) = await harness.client.receive(f"{harness.queue}.dead", wait=TIMEOUT / 3)
    expect_equal("the dead letter", dead.body, b"{")


async def topics(harness: Harness) -> None:
    client, topic = harness.client, harness.queue
    new, every = f"{topic}-new", f"{topic}-every"
    for queue, pattern in ((new, "*.new"), (every, "#")):
        await client.create_topic(topic)
        await harness.create(queue)
        await client.create_binding(topic, queue, pattern)
    (listed,) = (each for each in await client.list_topics() if each.name == topic)
    expect_equal("the bound queues", {binding.queue for binding in listed.bindings}, {new, every})
    one = await client.publish_to_topic(topic, "orders.new", Message.json(1))
    expect_equal("the routes of one message", one, {new: 1, every: 1})
    many = await client.publish_all_to_topic(topic, "orders.paid", ["a", "b"])
    expect_equal("the routes of two messages", many, [{every: 2}, {every: 3}])
    first, second = await client.receive(every, max_messages=2)
    shared = await asyncio.gather(
        first.ack_and_publish_to_topic(topic, "mails.new", "c"),
        second.ack_and_publish_to_topic(topic, "mails.sent", "d"),
    )
    expect_equal("the routes of two transactions", list(shared), [[{new: 2, every: 4}], [{every: 5}]])
    await client.delete_binding(topic, every, "#")
    unroutable = client.publish_to_topic(topic, "x", "e")
    await expect_error("a publish without a binding", unroutable, "FAILED_PRECONDITION", "UNROUTABLE")
    await client.update_topic(topic, discard_unroutable=True)
    expect_equal("the routes without a binding", await client.publish_to_topic(topic, "x", "e"), {})
    await client.delete_topic(topic)
    expect_equal("whether it is listed", topic in [each.name for each in await client.list_topics()], False)


async def testing(harness: Harness) -> None:
    await asyncio.to_thread(recorded_outcomes)
    await asyncio.to_thread(ephemeral_server, harness.profile.transport)


def recorded_outcomes() -> None:
    cases: list[tuple[Callable[[Delivery], object], tuple[str, str, float | None]]] = [
        (lambda job: None, ("acked", "", None)),
        (lambda job: job.nack(delay=5, reason="busy"), ("nacked", "busy", 5)),
        (lambda job: throw(RetryAfter(7, "later")), ("nacked", "RetryAfter: later", 7)),
        (lambda job: throw(Snooze(9)), ("snoozed", "", 9)),
        (lambda job: throw(Permanent(job.attempt)), ("dead_lettered", "Permanent: 3", None)),
    ]
    for handler, expected in cases:
        with captured_log():
            outcome = run_handler(handler, RecordingDelivery("x", attempt=3))
        expect_equal("an outcome", (outcome.kind, outcome.reason.partition("\n")[0], outcome.delay), expected)
    job = RecordingDelivery("x")
    expect_equal("the first outcome", job.outcome.kind, "unsettled")
    job.ack_and_publish("results", Message.json([1]))
    published = [(each.queue, each.json()) for each in job.outcome.published]
    expect_equal("the transaction", (job.outcome.kind, published), ("acked", [("results", [1])]))


def ephemeral_server(transport: str) -> None:
    elsewhere = mock.patch.dict(os.environ, BBQ_URL="https://127.0.0.1:1", BBQ_TOKEN="wrong")
    with elsewhere, EphemeralServer() as server:
        server.client.ensure_queue("jobs")
        server.client.publish("jobs", "hello")
        with Client.connect(replace(server.profile, transport=transport)) as client:
            expect_equal("the bodies", [job.body for job in client.receive("jobs")], [b"hello"])
        directory = Path(server.profile_path).parent
        size = sum(file.stat().st_blocks * 512 for file in directory.rglob("*"))
        expect_equal(f"whether {size} bytes are few", size < 8_000_000, True)
    expect_equal("whether the directory is left", directory.exists(), False)
    try:
        os.kill(server.pid, 0)
    except ProcessLookupError:
        return
    raise AssertionError("the server's process is left")


async def run_program(harness: Harness, name: str) -> str:
    """Runs a function of programs.py in a new interpreter. Returns its standard error."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-B", Path(__file__).with_name("programs.py")),
        *(name, harness.queue, harness.profile.transport),
        stdin=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        _, errors = await asyncio.wait_for(process.communicate(), 3 * TIMEOUT)
    except TimeoutError:
        os.killpg(process.pid, signal.SIGKILL)
        raise AssertionError(f"the program {name} hangs") from None
    if process.returncode:
        raise AssertionError(f"the program {name} ended with {process.returncode}: {errors.decode()[-1500:]}")
    return errors.decode()


async def exit(harness: Harness) -> None:
    errors, name = await run_program(harness, "exits"), harness.queue
    expect_in("standard error", f"{name}-missing: 1 published messages were not confirmed", errors)
    for kind in ("blocking", "returned", "exited", "stopped", "fork", "thread"):
        harness.queue = f"{name}-{kind}"
        if f"{harness.queue}: " not in errors:
            stats = (await harness.client.call(proto.GetQueueRequest(name=harness.queue))).queue.stats
            expect_equal(f"the messages of {kind}", stats.ready, 1000)
    for kind in ("acks", "async-acks"):
        harness.queue = f"{name}-{kind}"
        if f"{harness.queue}: " not in errors:
            await harness.until(ready=0, leased=0)


async def processes(harness: Harness) -> None:
    for name in ("forks", "gevent_first", "gevent_last"):
        errors = await run_program(harness, name)
        for noise in ("Traceback", "Warning", "Exception", "not confirmed"):
            expect_equal(f"whether {name} wrote {noise!r} in {errors!r}", noise in errors, False)


ALL = [endings, failure_report, helpers, testing, exit, processes]
