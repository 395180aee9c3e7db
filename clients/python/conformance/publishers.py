"""The scenarios in which a bulk publisher meets a failure, and must leave no gap in a FIFO queue."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from bbq_client import AsyncPublisher, BbqError, Message, proto
from harness import Harness, ask_host, expect_equal, next_delivery


async def hand_over(publisher: AsyncPublisher, messages: Iterable[Message | str]) -> BbqError | None:
    """Publishes and flushes. Returns the first error, whose counts must cover all that was handed over."""
    count = 0
    try:
        for message in messages:
            count += 1
            await publisher.publish(message)
        await publisher.flush()
    except BbqError as error:
        expect_equal("the sum of the counts", sum(counts_of(error)), count)
        return error
    return None


def counts_of(error: BbqError) -> tuple[int, int, int]:
    assert error.stored is not None and error.not_stored is not None and error.unknown is not None, error
    counts = f"{error.stored} stored, {error.not_stored} not stored, {error.unknown} unknown"
    assert counts in str(error) and "nothing was stored" not in str(error), error
    return error.stored, error.not_stored, error.unknown


async def expect_bodies(harness: Harness, expected: list[str]) -> None:
    page = await harness.client.call(proto.PeekMessagesRequest(queue=harness.queue, page_size=100))
    expect_equal("the queue's messages", [each.message.body.decode() for each in page.messages], expected)


async def publisher_refusal(harness: Harness) -> None:
    await harness.create(ordering=proto.ORDERING_FIFO)
    publisher = harness.client.publisher(harness.queue)
    error = await hand_over(publisher, ["a", "b", Message("c", priority=5), "d", "e"])
    assert error is not None, "a priority was accepted"
    expect_equal("the error", (error.code, error.reason), ("FAILED_PRECONDITION", "PRIORITY_NOT_SUPPORTED"))
    expect_equal("stored and unknown", (error.stored, error.unknown), (2, 0))

    bodies = "open", "x" * 5_000_000, "withdraw"
    error = await hand_over(publisher, bodies)
    assert error is not None, "a body of 5 MB was accepted"
    expect_equal("the error", (error.code, error.stored, error.unknown), ("RESOURCE_EXHAUSTED", 1, 0))

    expect_equal("the last error", await hand_over(publisher, ["last"]), None)
    await expect_bodies(harness, ["a", "b", "open", "last"])


async def publisher_full(harness: Harness) -> None:
    await harness.create(ordering=proto.ORDERING_FIFO, max_messages=50)
    publisher = harness.client.publisher(harness.queue)

    async def publish_from(first: int) -> int:
        """Returns the number of the first message that is not stored."""
        error = await hand_over(publisher, map(str, range(first, harness.messages)))
        if error is None:
            return harness.messages
        expect_equal("the error", (error.reason, error.unknown), ("QUEUE_FULL", 0))
        return first + counts_of(error)[0]

    async def resume(stored: int) -> None:
        while stored < harness.messages:
            stored = await publish_from(stored)

    async def consume() -> None:
        async with harness.subscribe() as subscription:
            for number in range(harness.messages):
                delivery = await next_delivery(subscription)
                expect_equal("a body", delivery.text(), str(number))
                await delivery.ack()

    expect_equal("how many are stored at the first error", await publish_from(0), 50)
    await asyncio.gather(resume(50), consume())
    await harness.until(ready=0, leased=0)


async def publisher_outage(harness: Harness) -> None:
    await harness.create(ordering=proto.ORDERING_FIFO)
    publisher = harness.client.with_deadline(2).publisher(harness.queue)
    expect_equal("the first error", await hand_over(publisher, ["0", "1"]), None)
    await ask_host("stop")
    confirmation = await publisher.publish("2")
    await asyncio.wait([confirmation])
    assert confirmation.exception() is not None, "a message was confirmed without a server"
    await ask_host("start")
    await harness.client.publish(harness.queue, "separate")

    try:
        await publisher.publish("3")
    except BbqError as error:
        stored, not_stored, unknown = counts_of(error)
        expect_equal("the counts", (stored, not_stored + unknown), (0, 2))
    else:
        raise AssertionError("the publisher has not stopped")
    expect_equal("the last error", await hand_over(publisher, ["2", "3"]), None)
    await expect_bodies(harness, ["0", "1", "separate", "2", "3"])


ALL = [publisher_refusal, publisher_full, publisher_outage]
