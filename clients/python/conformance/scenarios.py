"""The conformance scenarios, one function each.

clients/conformance/scenarios.md specifies their steps and expectations.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import Counter
from dataclasses import replace

from bbq_client import (
    AsyncClient,
    AsyncDelivery,
    BbqError,
    CircuitBreaker,
    Message,
    Permanent,
    Profile,
    RateLimit,
    ReceiptError,
    Unavailable,
)
from bbq_client.proto import (
    AckRequest,
    CircuitState,
    CreateTokenRequest,
    GetQueueRequest,
    Grant,
    Ordering,
    Permission,
    TransactRequest,
)
from google.protobuf.duration_pb2 import Duration
from harness import (
    PROMPTLY,
    TIMEOUT,
    LONG_LEASE,
    Harness,
    ask_host,
    next_delivery,
    expect_error,
    expect_equal,
    take,
)


async def publish_consume(harness: Harness) -> None:
    await harness.create()
    async with harness.client.publisher(harness.queue) as publisher:
        confirmations = [await publisher.publish(str(number)) for number in range(harness.messages)]
        for number, confirmation in enumerate(confirmations):
            expect_equal("a sequence", (await confirmation).sequence, number + 1)
    attempts: Counter[int] = Counter()

    async def handler(delivery: AsyncDelivery) -> None:
        number = int(delivery.body)
        attempts[number] += 1
        expect_equal("an attempt", delivery.attempt, attempts[number])
        if number % 100 == 0 and delivery.attempt == 1:
            raise RuntimeError("the first attempt fails")

    working = asyncio.create_task(
        harness.client.work(harness.queue, handler, concurrency=500, max_in_flight=500)
    )
    await harness.until(ready=0, leased=0, scheduled=0, retrying=0)
    expect_equal(
        "the attempts", attempts, {number: 1 if number % 100 else 2 for number in range(harness.messages)}
    )
    working.cancel()
    await asyncio.wait([working])
    await harness.until(consumers=0)


async def cancel(harness: Harness) -> None:
    await harness.create()
    await harness.publish_numbers(10)
    took_all: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def consume() -> None:
        async with harness.subscribe(concurrency=10, max_in_flight=10) as first:
            for delivery in (await take(first, 10))[:3]:
                await delivery.ack()
            took_all.set_result(None)
            await next_delivery(first)

    consuming = asyncio.create_task(consume())
    await asyncio.wait([took_all, consuming], return_when=asyncio.FIRST_COMPLETED)
    consuming.cancel()
    await asyncio.wait([consuming])
    expect_equal("whether the task was cancelled", consuming.cancelled(), True)

    other = await AsyncClient.connect(harness.profile)
    second = other.subscribe(harness.queue, lease=LONG_LEASE)
    again = []
    for sequence in range(4, 11):
        delivery = await next_delivery(second)
        expect_equal("the redelivery", (delivery.sequence, delivery.attempt), (sequence, 1))
        again.append(delivery)
    for delivery in again[:-1]:
        await delivery.ack()
    await expect_prompt_requeue(harness, other)
    await harness.until(ready=0, leased=0)


async def expect_prompt_requeue(harness: Harness, other: AsyncClient) -> None:
    """Closing `other`, which holds message 10, requeues it promptly and uncounted. May take a retry."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            started = time.monotonic()
            await other.close()
            async with harness.subscribe() as third:
                delivery = await next_delivery(third)
                expect_equal("the redelivery", (delivery.sequence, delivery.attempt), (10, 1))
                if time.monotonic() - started < PROMPTLY:
                    await delivery.ack()
                    return
            other = await AsyncClient.connect(harness.profile)
            await next_delivery(other.subscribe(harness.queue, lease=LONG_LEASE))


async def survives(harness: Harness, how: str) -> None:
    await harness.create()
    await harness.publish_numbers(20)
    async with harness.subscribe(max_in_flight=5) as subscription:
        held = await take(subscription, 5)
        seen = set()
        for delivery in held[:2]:
            await delivery.ack()
            seen.add(int(delivery.body))
        await ask_host(how)
        # The session keeps its leases, unless the server was down for too long.
        kept = held[2:]
        while len(seen) < 20:
            delivery = kept.pop(0) if kept else await next_delivery(subscription)
            expect_equal(f"whether {delivery.body!r} was acked before", int(delivery.body) in seen, False)
            try:
                await delivery.ack()
                seen.add(int(delivery.body))
            except ReceiptError as error:
                # It was yielded before the client noticed the lost stream, and will be redelivered.
                expect_equal("the ack", error.why, "SUPERSEDED")
        while True:
            try:
                await harness.client.publish(harness.queue, "after")
                break
            except Unavailable:
                await asyncio.sleep(0.1)
        delivery = await next_delivery(subscription)
        expect_equal("the body", delivery.body, b"after")
        await delivery.ack()
        await harness.until(ready=0, leased=0)


async def restart(harness: Harness) -> None:
    await survives(harness, "restart")


async def kill(harness: Harness) -> None:
    await survives(harness, "kill")


async def idle(harness: Harness) -> None:
    await harness.create()
    subscriptions = [harness.subscribe(max_in_flight=1) for _ in range(harness.subscriptions)]
    await harness.until(consumers=harness.subscriptions)
    await harness.publish_numbers(harness.subscriptions)
    deliveries = [await next_delivery(subscription) for subscription in subscriptions]
    expect_equal(
        "the bodies", {int(delivery.body) for delivery in deliveries}, set(range(harness.subscriptions))
    )
    await asyncio.gather(*(delivery.ack() for delivery in deliveries))
    await harness.until(ready=0, leased=0)
    await asyncio.gather(*(subscription.close() for subscription in subscriptions))
    await harness.until(consumers=0)


def reasons(failed: list[ReceiptError]) -> list[str]:
    return [failure.why for failure in failed]


async def lease_expiry(harness: Harness) -> None:
    await harness.create(lease_duration=Duration(seconds=1))
    client, queue = harness.client, harness.queue

    async def received() -> AsyncDelivery:
        (delivery,) = await client.receive(queue, wait=10)
        return delivery

    await client.publish(queue, "late")
    started = time.monotonic()
    first = await received()
    second = await received()
    expect_equal("the redelivery", (second.sequence, second.attempt), (first.sequence, 2))
    expect_equal("whether the lease lasted", time.monotonic() - started >= 0.9, True)
    for settling in (client.nack, client.extend, client.ack):
        expect_equal(settling.__name__, reasons(await settling(queue, [first.receipt])), ["SUPERSEDED"])
    expect_equal("the second ack", await client.ack(queue, [second.receipt]), [])

    await client.publish(queue, "later")
    third = await received()
    await client.ensure_queue(queue, paused=True)
    await harness.until(ready=1, leased=0)
    expect_equal("the late extension", await client.extend(queue, [third.receipt], LONG_LEASE), [])
    await harness.until(ready=0, leased=1)
    expect_equal("the late ack", await client.ack(queue, [third.receipt]), [])
    await harness.until(ready=0, leased=0)


async def lease_extension(harness: Harness) -> None:
    await harness.create(lease_duration=Duration(seconds=20))
    await harness.client.publish(harness.queue, "slow")
    async with harness.client.subscribe(harness.queue) as subscription:
        delivery = await next_delivery(subscription)
        try:
            await next_delivery(subscription, 35)
        except TimeoutError:
            pass
        else:
            raise AssertionError("the message was redelivered")
        await harness.until(ready=0, leased=1)
        await delivery.ack()


async def stale_receipt(harness: Harness) -> None:
    await harness.create()
    client, queue = harness.client, harness.queue
    await harness.create(f"{queue}-2")
    await harness.publish_numbers(2)
    async with harness.subscribe() as subscription:
        first, second = await take(subscription, 2)
        await first.ack()
        expect_equal("the second ack", await client.ack(queue, [first.receipt]), [])
        for settling in (client.nack, client.extend):
            expect_equal(settling.__name__, reasons(await settling(queue, [first.receipt])), ["GONE"])
        for target, receipt in ((queue, "not-a-receipt"), (f"{queue}-2", second.receipt)):
            expect_equal("an ack", reasons(await client.ack(target, [receipt])), ["INVALID"])
    async with harness.subscribe() as subscription:
        current = await next_delivery(subscription)
        try:
            await second.ack()
        except ReceiptError as error:
            expect_equal("the ack", (error.receipt, error.why), (second.receipt, "SUPERSEDED"))
        else:
            raise AssertionError("the ack of a superseded receipt succeeded")
        transaction = TransactRequest(acks=[AckRequest(queue=queue, receipts=[second.receipt])])
        await expect_error("transact", client.call(transaction), "ABORTED", "STALE_RECEIPT")
        await current.ack()


async def no_room(harness: Harness) -> None:
    client, full = harness.client, f"{harness.queue}-full"
    await harness.create()
    await harness.create(full, max_messages=1)
    await client.publish(full, "x")
    await harness.publish_numbers(1)
    async with harness.subscribe() as subscription:
        delivery = await next_delivery(subscription)
        publishing = asyncio.create_task(delivery.ack_and_publish(full, "result"))
        await asyncio.sleep(1)
        (taken,) = await client.receive(full)
        await taken.ack()
        await publishing
        expect_equal(
            "the bodies", [result.body for result in await client.receive(full, max_messages=10)], [b"result"]
        )
        await harness.until(ready=0, leased=0)


async def handler(harness: Harness) -> None:
    await harness.create()
    await harness.publish_numbers(1)
    times: list[float] = []
    redelivered = asyncio.Event()

    async def handle(delivery: AsyncDelivery) -> None:
        times.append(time.monotonic())
        expect_equal("an attempt", delivery.attempt, len(times))
        if delivery.attempt == 1:
            await delivery.nack(delay=1)
        else:
            redelivered.set()

    working = asyncio.create_task(harness.client.work(harness.queue, handle))
    await asyncio.wait_for(redelivered.wait(), TIMEOUT)
    expect_equal("whether the delay lasted", times[1] - times[0] >= 0.9, True)
    await harness.until(ready=0, leased=0)
    await harness.client.close()
    await working
    expect_equal("the number of deliveries", len(times), 2)


async def refusals(harness: Harness) -> None:
    client, queue = harness.client, harness.queue
    await harness.create(max_messages=1)
    none = f"{queue}-none"
    await expect_error(
        "publish to a missing queue", client.publish(none, "x"), "NOT_FOUND", "QUEUE_NOT_FOUND"
    )
    await expect_error(
        "subscribe to a missing queue", next_delivery(client.subscribe(none)), "NOT_FOUND", "QUEUE_NOT_FOUND"
    )
    await expect_error("other settings", harness.create(), "ALREADY_EXISTS", "QUEUE_EXISTS")
    await expect_error("a bad name", harness.create("bad name"), "INVALID_ARGUMENT", "INVALID_FIELD")
    await harness.create(f"{queue}-fifo", ordering=Ordering.ORDERING_FIFO)
    urgent = client.publish(f"{queue}-fifo", Message(b"x", priority=5))
    await expect_error("a priority", urgent, "FAILED_PRECONDITION", "PRIORITY_NOT_SUPPORTED")
    twice = client.publish(queue, Message(b"x", deduplication_id="x"))
    await expect_error("a deduplication id", twice, "FAILED_PRECONDITION", "DEDUPLICATION_DISABLED")
    await expect_error("two", client.publish_all(queue, ["1", "2"]), "RESOURCE_EXHAUSTED", "QUEUE_FULL")
    grant = Grant(permission=Permission.PERMISSION_CONSUME, queue_pattern=queue)
    secret = (await client.call(CreateTokenRequest(name=queue, grants=[grant]))).secret
    for token, code, reason in (
        ("wrong", "UNAUTHENTICATED", "BAD_TOKEN"),
        (None, "UNAUTHENTICATED", "NO_TOKEN"),
        (secret, "PERMISSION_DENIED", "PERMISSION_MISSING"),
    ):
        async with AsyncClient.connect(replace(harness.profile, token=token)) as other:
            await expect_error(f"the token for {reason}", other.publish(queue, "x"), code, reason)


async def errors(harness: Harness) -> None:
    response = await ask_host("errors")
    profile = replace(Profile.load(response["profile"]), transport=harness.profile.transport)
    expect_equal("whether there are cases", len(response["cases"]) >= 12, True)
    async with AsyncClient.connect(profile) as client:
        for case in response["cases"]:
            publishing = client.with_deadline(20).publish(case["queue"], "x")
            error = await expect_error(case["queue"], publishing, case["code"], case["reason"])
            retry_ms = None if error.retry_after is None else round(error.retry_after * 1000)
            expect_equal(case["queue"], retry_ms, case["retry_ms"])


async def deadline(harness: Harness) -> None:
    await harness.create()
    await harness.client.publish(harness.queue, "before")
    await ask_host("pause")
    started = time.monotonic()
    publishing = harness.client.with_deadline(1).publish(harness.queue, "never confirmed")
    await expect_error("publish", publishing, "DEADLINE_EXCEEDED", None)
    took = time.monotonic() - started
    await ask_host("resume")
    expect_equal(f"whether {took} is about the deadline", 0.9 <= took <= 25, True)
    await harness.client.call(GetQueueRequest(name=harness.queue))


async def outage(harness: Harness) -> None:
    await harness.create()
    await ask_host("stop")
    failed: list[float] = []

    async def publish(body: str) -> str | None:
        started = time.monotonic()
        try:
            await harness.client.with_deadline(5).publish(harness.queue, body)
            return body
        except BbqError:
            failed.append(time.monotonic() - started)
            return None

    publishing = []
    for number in range(20):
        publishing.append(asyncio.create_task(publish(str(number))))
        await asyncio.sleep(0.1)
    last = asyncio.create_task(harness.client.with_deadline(TIMEOUT).publish(harness.queue, "last"))
    while len(failed) < 5:
        await asyncio.sleep(0.01)
    await ask_host("start")
    confirmed = {"last", *filter(None, await asyncio.gather(*publishing))}
    expect_equal(f"whether one of {failed} was too early", min(failed) < 4.5, False)
    await last
    bodies = [
        delivery.body.decode() for delivery in await harness.client.receive(harness.queue, max_messages=100)
    ]
    expect_equal("the set of lost messages", confirmed - set(bodies), set())
    expect_equal("the number of duplicates", len(bodies) - len(set(bodies)), 0)


BODY_MAX = 4000 * 1024


def body(length: int) -> bytes:
    return (bytes(k * 31 % 251 for k in range(251)) * (length // 251 + 1))[:length]


async def large_body(harness: Harness) -> None:
    await harness.create()
    client, queue = harness.client, harness.queue
    await client.publish(queue, body(BODY_MAX))
    async with harness.subscribe(max_in_flight=1) as subscription:
        delivery = await next_delivery(subscription)
        expect_equal("whether the body is the same", delivery.body == body(BODY_MAX), True)
        await delivery.nack()
    (delivery,) = await client.receive(queue, wait=10)
    expect_equal("whether the body is the same again", delivery.body == body(BODY_MAX), True)
    await delivery.ack()
    too_large = client.publish(queue, body(BODY_MAX + 1))
    await expect_error("a body above the limit", too_large, "RESOURCE_EXHAUSTED", "LIMIT_EXCEEDED")
    await client.publish(queue, "after")
    async with harness.subscribe() as subscription:
        delivery = await next_delivery(subscription)
        expect_equal("the body", delivery.body, b"after")
        await delivery.ack()


async def binary_bodies(harness: Harness) -> None:
    await harness.create()
    bodies = [b"", bytes(range(256)), bytes(1000), b"\xff\xfe\xc3\x28", b"\r\n\r\n"]
    await harness.client.publish_all(harness.queue, bodies)
    async with harness.subscribe() as subscription:
        for expected in bodies:
            delivery = await next_delivery(subscription)
            expect_equal("the body", delivery.body, expected)
            await delivery.ack()


async def unicode(harness: Harness) -> None:
    await harness.create()
    attributes = {
        "ключ": "значение",
        "emoji": "🔥🍖",
        "combining": "e\u0301",
        "empty": "",
        "rtl": "שלום",
        "nul": "a\0b",
        "漢字 and spaces": "値\n2",
    }
    await harness.client.publish(harness.queue, Message("🔥".encode(), attributes=attributes))
    async with harness.subscribe() as subscription:
        delivery = await next_delivery(subscription)
        expect_equal("the body", delivery.body.decode(), "🔥")
        expect_equal("the attributes", delivery.attributes, attributes)
        await delivery.ack()


async def node_lost(harness: Harness) -> None:
    response = await ask_host("cluster")
    profile = replace(Profile.load(response["profile"]), transport=harness.profile.transport)
    async with AsyncClient.connect(profile) as client:
        await client.ensure_queue(harness.queue)
        async with client.subscribe(harness.queue, lease=LONG_LEASE) as subscription:
            for body in ("before", "after"):
                await client.publish(harness.queue, body)
                delivery = await next_delivery(subscription)
                expect_equal("the message", delivery.body.decode(), body)
                await delivery.ack()
                if body == "before":
                    await ask_host("end-node")


async def flow_control(harness: Harness) -> None:
    client, queue = harness.client, harness.queue
    limit, breaker = RateLimit(1000, burst=10), CircuitBreaker(5)
    await client.ensure_queue(queue, max_in_flight_per_key=1, rate_limit=limit, circuit_breaker=breaker)
    info = (await client.call(GetQueueRequest(name=queue))).queue
    rate = info.settings.rate_limit
    expect_equal("the rate limit", (rate.messages, rate.period.seconds, rate.burst), (1000, 1, 10))
    expect_equal("the limit per key", info.settings.max_in_flight_per_key, 1)
    expect_equal("the breaker's failures", info.settings.circuit_breaker.failures, 5)
    expect_equal("the circuit", info.stats.circuit_state, CircuitState.CIRCUIT_STATE_CLOSED)

    for body in ("a0", "a1", "a2", "a3", "a4", "b0"):
        await client.publish(queue, Message(body, fairness_key=body[0]))
    async with harness.subscribe(max_in_flight=10, concurrency=10) as subscription:
        first = await take(subscription, 2)
        keys = {delivery.body: delivery.fairness_key for delivery in first}
        expect_equal("the first deliveries", keys, {b"a0": "a", b"b0": "b"})
        await harness.until(ready=4, leased=2)
        for delivery in first:
            await delivery.ack()
        for _ in range(4):
            await (await next_delivery(subscription)).ack()

    name = f"{queue}-tick"
    schedule = await client.ensure_schedule(name, cron="* * * * * *", queue=queue, message="tick")
    expect_equal("the number of next runs", len(schedule.next_runs), 3)
    async with harness.subscribe() as subscription:
        tick = await next_delivery(subscription)
        expect_equal("the tick", (tick.body, tick.attributes.get("bbq-schedule")), (b"tick", name))
    expect_equal("the schedules", [each.name for each in await client.list_schedules(queue)], [name])
    await client.delete_schedule(name)
    await expect_error("a deleted schedule", client.get_schedule(name), "NOT_FOUND", "SCHEDULE_NOT_FOUND")
    invalid = client.ensure_schedule(name, cron="61 * * * *", queue=queue)
    await expect_error("a bad cron line", invalid, "INVALID_ARGUMENT", "INVALID_FIELD")


async def work(harness: Harness) -> None:
    """A worker process; the test host starts and stops several of them."""

    async def handler(job: AsyncDelivery) -> None:
        kind, _, number = job.body.decode().rpartition(" ")
        match kind:
            case "fail" if job.attempt == 1:
                raise RuntimeError("the first attempt fails")
            case "permanent":
                raise Permanent("a permanent failure")
            case "crash":
                os.kill(os.getpid(), signal.SIGKILL)
            case "long":
                await asyncio.sleep(3)
        await job.ack_and_publish(f"{harness.queue}-results", number)

    await harness.client.work(harness.queue, handler)


ALL = [
    publish_consume,
    cancel,
    restart,
    kill,
    idle,
    lease_expiry,
    lease_extension,
    stale_receipt,
    handler,
    no_room,
    refusals,
    errors,
    deadline,
    outage,
    large_body,
    binary_bodies,
    unicode,
    node_lost,
    flow_control,
    work,
]
