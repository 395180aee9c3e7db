"""Publishers: batching, isolation of invalid messages, and shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from bbq_client import (
    Closed,
    FailedPrecondition,
    InvalidArgument,
    Message,
    ResourceExhausted,
)
from bbq_client import client, proto
from bbq_client.message import to_wire
from fake_server import TIMEOUT, ClientTest, Code, StatusError


class Bisection(ClientTest):
    async def test_one_bad_message_fails_alone(self) -> None:
        for code, reason, raised in (
            (Code.INVALID_ARGUMENT, "DELAY_NOT_SUPPORTED", InvalidArgument),
            (Code.FAILED_PRECONDITION, "PRIORITY_NOT_SUPPORTED", FailedPrecondition),
            (Code.FAILED_PRECONDITION, "ORDERING_KEY_NOT_SUPPORTED", FailedPrecondition),
            (Code.FAILED_PRECONDITION, "FAIRNESS_KEY_NOT_SUPPORTED", FailedPrecondition),
            (Code.FAILED_PRECONDITION, "DEDUPLICATION_DISABLED", FailedPrecondition),
            (Code.RESOURCE_EXHAUSTED, "LIMIT_EXCEEDED", ResourceExhausted),
            (Code.RESOURCE_EXHAUSTED, "REQUEST_TOO_LARGE", ResourceExhausted),
            (Code.RESOURCE_EXHAUSTED, "TOO_MANY_DELAYED_MESSAGES", ResourceExhausted),
            (Code.RESOURCE_EXHAUSTED, "TOO_MANY_DEDUPLICATION_IDS", ResourceExhausted),
        ):
            with self.subTest(reason):

                async def reject(request: proto.PublishRequest) -> None:
                    if any(message.body == b"bad" for message in request.messages):
                        raise StatusError(code, reason)

                self.server.on_publish, self.server.published = reject, []
                publisher = self.client.publisher("q")
                bodies = ["bad" if index == 37 else str(index) for index in range(100)]
                futures = [await publisher.publish(body) for body in bodies]
                with self.assertRaises(raised):
                    await publisher.close()
                outcomes = [type(future.exception()) for future in futures]
                self.assertEqual(outcomes.count(raised), 1)
                self.assertIs(outcomes[37], raised)
                stored = [
                    message.body.decode() for call in self.server.published for message in call.messages
                ]
                self.assertEqual(stored, bodies[:37] + bodies[38:])

    async def test_an_error_about_the_whole_batch_is_not_bisected(self) -> None:
        calls = 0

        async def reject(request: proto.PublishRequest) -> None:
            nonlocal calls
            calls += 1
            raise StatusError(Code.RESOURCE_EXHAUSTED, "QUEUE_FULL")

        self.server.on_publish = reject
        publisher = self.client.publisher("q")
        for _ in range(100):
            await publisher.publish("x")
        with self.assertRaises(ResourceExhausted):
            await publisher.flush()
        self.assertEqual(calls, 1)

    async def test_the_byte_limit_counts_the_whole_encoded_message(self) -> None:
        message = Message(
            b"", attributes={f"{index}ж" * 20: "v" * 1000 for index in range(40)}, ordering_key="k" * 200
        )
        encoded = to_wire(message).ByteSize() + 8
        publisher = self.client.publisher("q", call_bytes_max=encoded * 3)
        for _ in range(20):
            await publisher.publish(message)
        await publisher.close()
        self.assertLessEqual(max(len(call.messages) for call in self.server.published), 3)

    async def test_an_unencodable_message_is_rejected_without_affecting_others(self) -> None:
        publisher = self.client.publisher("q")
        good = await publisher.publish("good")
        number: Any = 7
        for bad in (Message(b"", priority=-1), Message(number), Message(b"", attributes={"a": "\ud800"})):
            with self.assertRaises(InvalidArgument):
                await (await publisher.publish(bad))
            with self.assertRaises(InvalidArgument):
                await self.client.publish("q", bad)
        await good


class Pipelining(ClientTest):
    async def test_several_calls_may_be_in_flight(self) -> None:
        started: list[bytes] = []
        proceed = {body: asyncio.Event() for body in (b"a", b"b", b"c")}

        async def wait(request: proto.PublishRequest) -> None:
            started.append(request.messages[0].body)
            await proceed[request.messages[0].body].wait()

        self.server.on_publish = wait
        publisher = self.client.publisher("q", call_messages_max=1, calls_in_flight=2)
        a = await publisher.publish("a")
        flushing = asyncio.create_task(publisher.flush())
        await asyncio.sleep(0)
        b, c = [await publisher.publish(body) for body in ("b", "c")]
        await self.until(lambda: len(started) == 2)
        # The later calls complete first, which must not end the flush of the first.
        proceed[b"b"].set()
        await self.until(lambda: len(started) == 3)
        proceed[b"c"].set()
        await asyncio.wait_for(asyncio.gather(b, c), TIMEOUT)
        for _ in range(10):
            await asyncio.sleep(0)
        self.assertFalse(flushing.done())
        self.assertFalse(a.done())
        proceed[b"a"].set()
        await asyncio.wait_for(flushing, TIMEOUT)
        self.assertEqual((started, a.done()), ([b"a", b"b", b"c"], True))


class Closing(ClientTest):
    def wait_for_publishers(self, seconds: float) -> None:
        """Sets how long closing a client waits for publishers, for this test."""
        self.addCleanup(setattr, client, "PUBLISHER_FLUSH_TIMEOUT", client.PUBLISHER_FLUSH_TIMEOUT)
        client.PUBLISHER_FLUSH_TIMEOUT = seconds

    async def test_closing_the_client_flushes_publishers(self) -> None:
        self.wait_for_publishers(TIMEOUT)
        publisher = self.client.publisher("q", call_messages_max=10)
        futures = [await publisher.publish(str(index)) for index in range(1000)]
        await self.client.close()
        self.assertEqual(sum(len(call.messages) for call in self.server.published), 1000)
        self.assertTrue(all(future.done() and not future.exception() for future in futures))
        with self.assertRaises(Closed):
            await publisher.publish("late")

    async def test_closing_waits_for_the_calls_of_tasks_that_were_just_created(self) -> None:
        self.wait_for_publishers(TIMEOUT)
        starts: list[Callable[[client.AsyncClient], Coroutine[None, None, object]]] = [
            lambda other: other.publish("q", "a"),
            lambda other: other.publish_all("q", ["a"]),
            lambda other: other.publish_to_topic("t", "key", "a"),
            lambda other: other.ack("q", ["a"]),
            lambda other: other.nack("q", ["a"]),
            lambda other: other.call(proto.TransactRequest()),
        ]
        for start in starts:
            other = client.AsyncClient(self.profile)
            task = asyncio.create_task(start(other))
            await other.close()
            await task

    async def test_closing_keeps_a_lease_until_its_transaction_has_committed(self) -> None:
        async def slowly(request: proto.TransactRequest) -> None:
            await self.client.extend("q", ["a"])
            await self.client.extend("q", ["a"])

        self.wait_for_publishers(TIMEOUT)
        self.server.on_transact = slowly
        self.server.deliver("a")
        job = await anext(self.client.subscribe("q"))
        task = asyncio.create_task(job.ack_and_publish("out", "x"))
        await self.client.close()
        await task
        self.assertEqual(self.server.settled_at_leave, [("transact", "a")])

    async def test_closing_waits_no_longer_than_its_timeout(self) -> None:
        async def never(request: proto.PublishRequest) -> None:
            await asyncio.Event().wait()

        self.server.on_publish = never
        publisher = self.client.publisher("q", call_messages_max=1)
        futures = [await publisher.publish(str(index)) for index in range(3)]
        self.wait_for_publishers(0.1)
        with self.assertRaises(Closed):
            await asyncio.wait_for(self.client.close(), TIMEOUT)
        self.assertEqual([type(future.exception()) for future in futures], [Closed] * 3)

    async def test_a_closed_publisher_rejects_messages(self) -> None:
        async with self.client.publisher("q", unconfirmed_max=1) as publisher:
            await publisher.publish("x")
            waiting = asyncio.create_task(publisher.publish("x"))
            await asyncio.sleep(0)
        with self.assertRaises(Closed):
            await waiting
        self.assertEqual(len(self.server.published), 1)
