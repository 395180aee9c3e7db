"""Single messages share calls, without waiting for each other or sharing their fate."""

from __future__ import annotations

import asyncio

from bbq_client import (
    Client,
    Closed,
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    Message,
    NotFound,
    Published,
)
from servers import ServerTest


class Publishing(ServerTest):
    async def test_concurrent_publishes_share_a_call(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        published = await asyncio.gather(*(client.publish(self.queue, "x") for _ in range(20)))
        sequences = [each.sequence for each in published]
        self.assertEqual((sequences, len(proxy.calls)), (list(range(1, 21)), 1))

    async def test_a_publish_takes_one_round_trip_while_others_are_in_flight(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        proxy.answering.clear()
        publishing = []
        for _ in range(5):
            publishing.append(asyncio.create_task(client.publish(self.queue, "x")))
            await self.until(lambda: len(proxy.calls) == len(publishing))
        proxy.answering.set()
        await asyncio.gather(*publishing)

    async def test_a_message_waits_for_the_call_with_its_ordering_key_and_is_not_sent_if_cancelled(
        self,
    ) -> None:
        queue, proxy = await self.new_queue(ordering="by_key"), await self.start_proxy()
        client = await self.connect(proxy.profile)

        def publish(body: str) -> asyncio.Task[Published]:
            return asyncio.create_task(client.publish(queue, Message(body, ordering_key=body[0])))

        proxy.answering.clear()
        first = publish("a1")
        await self.until(lambda: proxy.calls)
        cancelled, later, other = publish("a2"), publish("a3"), publish("b1")
        await self.until(lambda: len(proxy.calls) == 2)
        cancelled.cancel()
        proxy.answering.set()
        await asyncio.gather(first, later, other)
        calls = [[message.body for message in request.messages] for _, request in proxy.calls]
        self.assertEqual(calls, [[b"a1"], [b"b1"], [b"a3"]])

    async def test_a_message_waits_for_the_earlier_ones_with_its_id(self) -> None:
        queue, proxy = await self.new_queue(ordering="by_key"), await self.start_proxy()
        client = await self.connect(proxy.profile)

        def publish(body: str, key: str, id: str) -> asyncio.Task[Published]:
            message = Message(body, ordering_key=key, id=id, replace=True)
            return asyncio.create_task(client.publish(queue, message))

        proxy.answering.clear()
        publishing = [publish("x1", "a", "x")]
        await self.until(lambda: proxy.calls)
        publishing += [publish("x2", "b", "x"), publish("y1", "a", "y"), publish("y2", "c", "y")]
        publishing.append(publish("z1", "d", "z"))
        await self.until(lambda: len(proxy.calls) == 2)
        proxy.answering.set()
        await asyncio.gather(*publishing)
        calls = [[message.body for message in request.messages] for _, request in proxy.calls]
        self.assertEqual(calls, [[b"x1"], [b"z1"], [b"x2", b"y1", b"y2"]])
        # z1 shares no key or id with the others, so the server may store it before or after them.
        stored = [each.message.body for each in await self.stored(queue)]
        self.assertIn(stored, ([b"z1", b"x2", b"y2"], [b"x2", b"y2", b"z1"]))

    async def test_each_caller_of_a_shared_call_keeps_its_deadline(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        proxy.answering.clear()
        patient = asyncio.create_task(client.publish(self.queue, "x"))
        hasty = asyncio.create_task(client.with_deadline(0.2).publish(self.queue, "y"))
        with self.assertRaises(DeadlineExceeded):
            await hasty
        proxy.answering.set()
        self.assertEqual((await patient).sequence, 1)

    async def test_a_refused_message_fails_alone(self) -> None:
        messages = [Message("a"), Message("b", deduplication_id="needs a window"), Message("c")]
        publishing = (self.client.publish(self.queue, message) for message in messages)
        first, refused, last = await asyncio.gather(*publishing, return_exceptions=True)
        assert isinstance(refused, FailedPrecondition)
        self.assertEqual((first, last), (Published(1, False), Published(2, False)))
        self.assertEqual((refused.reason, refused.is_unprocessed), ("DEDUPLICATION_DISABLED", True))

    async def test_messages_with_too_many_copies_for_one_call_go_into_the_next(self) -> None:
        for _ in range(21):
            await self.client.create_binding(self.queue, await self.new_queue(durability="buffered"))
        publishing = (self.client.publish_to_topic(self.queue, "k", "") for _ in range(1000))
        self.assertEqual({len(routes) for routes in await asyncio.gather(*publishing)}, {21})

    async def test_a_publisher_keeps_the_order_in_calls_of_limited_size(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        async with client.publisher(self.queue) as publisher:
            results = [await publisher.publish(bytes(size * 1024)) for size in (100, 100, 100, 300, 1)]
        self.assertEqual([result.result().sequence for result in results], [1, 2, 3, 4, 5])
        self.assertEqual([len(request.messages) for _, request in proxy.calls], [2, 1, 1, 1])

    async def test_a_full_publisher_waits(self) -> None:
        publisher = self.client.publisher(self.queue, unconfirmed_max=1)
        first = await publisher.publish("x")
        await publisher.publish("y")
        self.assertTrue(first.done())

    async def test_a_flush_raises_a_failure_once(self) -> None:
        publisher = self.client.publisher("missing")
        await publisher.publish("x")
        with self.assertRaises(NotFound):
            await publisher.flush()
        await publisher.flush()

    async def test_a_message_that_cannot_be_encoded_stops_with_the_counts_since_the_last_flush(self) -> None:
        queue = await self.new_queue(ordering="fifo")
        publisher = self.client.publisher(queue)
        await publisher.publish("flushed")
        await publisher.flush()
        await publisher.publish("a")
        with self.assertRaises(InvalidArgument) as raised:
            await publisher.publish("\ud800")
        error = raised.exception
        self.assertEqual((error.stored, error.not_stored, error.unknown), (1, 1, 0))
        self.assertNotIn("nothing was stored", str(error))
        await publisher.close()
        self.assertEqual([each.message.body for each in await self.stored(queue)], [b"flushed", b"a"])

    async def test_a_publisher_stores_nothing_after_a_failure_until_it_has_raised_the_error(self) -> None:
        queue = await self.new_queue(ordering="fifo")
        publisher = self.client.publisher(queue, call_messages_max=3)
        messages = [Message("a"), Message("b", priority=5), Message("same call"), Message("next call")]
        with self.assertLogs("bbq_client") as logs:
            confirmations = [await publisher.publish(message) for message in messages]
            outcomes = await asyncio.gather(*confirmations, return_exceptions=True)
        self.assertEqual(len(logs.records), 1)
        self.assertNotIn("nothing was stored", logs.output[0])
        for outcome in outcomes[2:]:
            assert isinstance(outcome, FailedPrecondition)
            self.assertEqual((outcome.reason, outcome.is_unprocessed), ("EARLIER_MESSAGE_REFUSED", True))
        with self.assertRaises(FailedPrecondition) as raised:
            await publisher.publish("raises")
        error = raised.exception
        self.assertEqual((error.reason, error.is_unprocessed), ("PRIORITY_NOT_SUPPORTED", False))
        self.assertRegex(
            str(error),
            "stopped: 1 stored, 4 not stored, 0 unknown; resume after the stored messages, unless several calls were in flight$",
        )
        self.assertNotIn("nothing was stored", str(error))
        await publisher.publish("last")
        await publisher.close()
        self.assertEqual([each.message.body for each in await self.stored(queue)], [b"a", b"last"])

    async def test_a_blocking_publisher_resumes_without_a_gap(self) -> None:
        queue = await self.new_queue(ordering="fifo")

        def publish_all_but_the_refused() -> None:
            messages = [Message(str(number), priority=5 if number % 10 == 9 else 0) for number in range(50)]
            with Client(self.profile) as client, client.publisher(queue, unconfirmed_max=4) as publisher:
                while messages:
                    with self.assertRaises(FailedPrecondition) as raised:
                        for message in messages:
                            publisher.publish(message)
                        publisher.flush()
                    self.assertEqual((raised.exception.stored, raised.exception.unknown), (9, 0))
                    del messages[:10]

        await asyncio.to_thread(publish_all_but_the_refused)
        stored = [int(each.message.body) for each in await self.stored(queue)]
        self.assertEqual(stored, [number for number in range(50) if number % 10 != 9])

    async def test_closing_a_client_raises_the_error_of_a_stopped_publisher(self) -> None:
        client = await self.connect(self.profile)
        await asyncio.wait([await client.publisher("missing").publish("x")])
        with self.assertRaisesRegex(NotFound, "0 stored, 1 not stored") as raised:
            await client.close()
        self.assertTrue(raised.exception.is_unprocessed)

    async def test_closing_waits_for_pending_messages_and_refuses_later_ones(self) -> None:
        client = await self.connect(self.profile)
        single = asyncio.create_task(client.publish(self.queue, "x"))
        await client.publisher(self.queue).publish("y")
        await client.close()
        await single
        self.assertEqual(len(await self.stored(self.queue)), 2)
        with self.assertRaises(Closed):
            await client.publish(self.queue, "z")
