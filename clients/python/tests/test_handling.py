"""Middleware, wrapped errors and failure reports, on deliveries without a server."""

from __future__ import annotations

import asyncio
import pickle
import subprocess
import sys
import threading
import time
from contextlib import suppress
from itertools import product
from typing import Any
from unittest import mock

import pytest
from bbq_client import Permanent, ReceiptError, RetryAfter, Snooze
from bbq_client._process import consumer_name
from bbq_client.testing import (
    AsyncRecordingDelivery,
    EphemeralServer,
    Outcome,
    RecordingDelivery,
    run_handler,
    run_handler_async,
)


def run(handler: Any, *middleware: Any) -> Outcome:
    return run_handler(handler, RecordingDelivery(), middleware=middleware)


@pytest.mark.parametrize("delivery", [RecordingDelivery, AsyncRecordingDelivery])
def test_text_decodes_the_body_as_utf_8_and_refuses_other_bytes(delivery: Any) -> None:
    assert delivery("Grüße 🔥").text() == "Grüße 🔥"
    with pytest.raises(Permanent, match="not UTF-8 at byte 3"):
        delivery("café".encode("latin-1")).text()


def raising(error: BaseException) -> Outcome:
    def handler(job: Any) -> None:
        raise error

    return run(handler)


def caused_by(error: Exception, cause: BaseException) -> Exception:
    error.__cause__ = cause
    return error


async def fail(job: Any) -> None:
    await asyncio.sleep(0)
    raise SystemExit(1)


def snoozing(job: Any, next: Any) -> None:
    try:
        next()
    except SystemExit:
        raise Snooze(5) from None


async def async_snoozing(job: Any, next: Any) -> None:
    try:
        await next()
    except SystemExit:
        raise Snooze(5) from None


async def async_passing(job: Any, next: Any) -> None:
    await next()


def test_any_kind_of_middleware_sees_and_changes_the_end_of_any_kind_of_handler() -> None:
    outer = [snoozing, async_snoozing, lambda job, next: async_snoozing(job, next)]
    inner = [lambda job, next: next(), async_passing]
    handlers = [fail, lambda job: fail(job), lambda job: sys.exit(1)]
    for first, second, handler in product(outer, inner, handlers):
        assert run(handler, first, second).kind == "snoozed"


def test_a_middleware_that_swallows_the_error_or_skips_the_handler_acks() -> None:
    def swallow(job: Any, next: Any) -> None:
        with suppress(SystemExit):
            next()

    assert [run(fail, each).kind for each in (swallow, lambda job, next: None)] == ["acked"] * 2


def test_a_next_that_is_not_awaited_still_decides() -> None:
    tasks = []

    async def forgets(job: Any, next: Any) -> None:
        next()

    async def detaches(job: Any, next: Any) -> None:
        tasks.append(asyncio.create_task(next()))

    assert [run(fail, each).kind for each in (forgets, detaches)] == ["nacked"] * 2


def test_blocking_middleware_shares_the_handlers_thread() -> None:
    local = threading.local()

    def provide(job: Any, next: Any) -> None:
        local.value = "set"
        next()

    assert run(lambda job: local.value, provide).kind == "acked"


def test_a_middleware_can_give_up_on_a_thread_which_keeps_its_slot() -> None:
    ended: list[bool] = []

    def hang(job: Any) -> None:
        while not job.is_lost:
            time.sleep(0.001)
        ended.append(job.is_settled)

    async def impatient(job: Any, next: Any) -> None:
        async with asyncio.timeout(0):
            await next()

    assert (run(hang, impatient).reason.split()[0], ended) == ("TimeoutError", [True])


def test_an_async_handler_can_be_tested_on_the_callers_loop() -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()

        async def handler(job: Any) -> None:
            assert asyncio.get_running_loop() is loop
            await job.extend(60)
            await job.ack_and_publish_to_topic("shop", "orders.new", job.attributes["key"])

        outcome = await run_handler_async(handler, AsyncRecordingDelivery(attributes={"key": "x"}))
        (message,) = outcome.published
        assert (message.topic, message.routing_key, message.body) == ("shop", "orders.new", b"x")
        assert (outcome.kind, outcome.extensions) == ("acked", [60])

    asyncio.run(main())


def test_a_returned_process_that_is_running_is_not_acked() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert "returned a process" in run(lambda job: child).reason


@pytest.mark.parametrize(
    ("error", "kind", "delay"),
    [
        (caused_by(ValueError(), caused_by(OSError(), Permanent())), "dead_lettered", None),
        (caused_by(RetryAfter(3), Permanent()), "nacked", 3),
        (caused_by(ValueError(), Snooze(3)), "snoozed", 3),
        (ExceptionGroup("", [RetryAfter(3), ExceptionGroup("", [Permanent()])]), "dead_lettered", None),
        (ExceptionGroup("", [Snooze(3)]), "snoozed", 3),
        (ExceptionGroup("", [Snooze(3), ValueError()]), "nacked", None),
    ],
)
def test_a_wrapped_request_counts(error: Exception, kind: str, delay: float | None) -> None:
    outcome = raising(error)
    assert (outcome.kind, outcome.delay) == (kind, delay)


def test_a_caught_permanent_failure_does_not_make_a_later_error_permanent() -> None:
    def handler(job: Any) -> None:
        try:
            job.json()
        except ValueError:
            raise OSError("cannot fetch the fallback")

    outcome = run(handler)
    assert outcome.kind == "nacked" and "Caused by InvalidJson" in outcome.reason


def test_a_cycle_of_causes_ends() -> None:
    error = ValueError("first")
    assert raising(caused_by(error, caused_by(OSError("second"), error))).reason.count("Caused by") == 1


def test_a_deep_trace_leaves_room_for_the_cause() -> None:
    def origin() -> None:
        raise KeyError("sku")

    def descend(depth: int) -> None:
        if depth:
            descend(depth - 1)
        try:
            origin()
        except KeyError as error:
            raise ValueError("two\nlines") from error

    reason = run(lambda job: descend(100)).reason
    assert reason.startswith("ValueError: two lines\n") and len(reason.encode()) <= 1024
    assert reason.partition("Caused by KeyError: 'sku'\n")[2].splitlines()[0].endswith("in origin")


def test_errors_survive_a_process_pool() -> None:
    for error in (RetryAfter(3, "why"), RetryAfter(delay=3), Snooze(delay=3), ReceiptError("r", "GONE")):
        copy = pickle.loads(pickle.dumps(error))
        assert (str(copy), vars(copy)) == (str(error), vars(error))


@pytest.mark.parametrize(
    ("path", "program"),
    [("/a/mail.py", "mail.py@"), ("/mail/__main__.py", "mail@"), ("-c", "python@"), ("\0ж" * 99, "_ж")],
)
def test_the_default_consumer_name_is_valid(path: str, program: str) -> None:
    with mock.patch("sys.argv", [path]):
        name = consumer_name()
    assert name.startswith(program) and len(name.encode()) <= 128 and name.rpartition(":")[2].isdigit()


def test_a_missing_server_is_an_error_with_the_remedy() -> None:
    with pytest.raises(FileNotFoundError, match="BBQ_BINARY"):
        EphemeralServer("/no/such/bbq")
