"""Subscriptions: reconnects, closing and backpressure."""

from __future__ import annotations

import asyncio

from bbq_client import PermissionDenied, proto
from fake_server import TIMEOUT, ClientTest, Code, StatusError, next_delivery


class Reconnects(ClientTest):
    async def test_a_reconnect_keeps_held_leases_and_skips_lost_ones(self) -> None:
        subscription = self.client.subscribe("q")
        self.server.deliver("a", "b", "c")
        first = await next_delivery(subscription)
        self.server.restart()
        self.server.lose("b")
        await self.until(lambda: len(self.server.subscribed) == 2)
        self.assertEqual(list(self.server.subscribed[1].receipts), ["a", "b", "c"])
        await self.until(self.server.outgoing.empty)
        await self.until(lambda: len(subscription._held) == 2)
        self.assertEqual((await next_delivery(subscription)).receipt, "c")
        self.assertFalse(first.is_lost)
        await first.ack()
        await subscription.close()

    async def test_nothing_is_yielded_while_the_stream_is_down(self) -> None:
        subscription = self.client.subscribe("q")
        self.server.deliver("a", "b")
        await next_delivery(subscription)
        self.server.outgoing.put_nowait(StatusError(Code.UNAVAILABLE, "DRAINING", retry=0.2))
        await self.until(lambda: self.server.streams == 0 and not subscription._stream_open.is_set())
        pending = asyncio.ensure_future(anext(subscription))
        await asyncio.sleep(0.01)
        self.assertFalse(pending.done())
        self.assertEqual((await asyncio.wait_for(pending, TIMEOUT)).receipt, "b")
        await subscription.close()

    async def test_repeated_failures_log_one_warning(self) -> None:
        with self.assertLogs("bbq_client", "WARNING") as logs:
            for _ in range(4):
                self.server.outgoing.put_nowait(StatusError(Code.UNAVAILABLE))
            self.server.deliver("a")
            async with self.client.subscribe("q") as subscription:
                await (await next_delivery(subscription)).ack()
        self.assertEqual(len(logs.records), 1)

    async def test_a_permanent_error_ends_the_subscription(self) -> None:
        self.server.outgoing.put_nowait(StatusError(Code.PERMISSION_DENIED, "PERMISSION_MISSING"))
        subscription = self.client.subscribe("q")
        with self.assertRaises(PermissionDenied):
            await next_delivery(subscription)
        await subscription.close()

    async def test_heartbeats_are_ignored(self) -> None:
        self.server.outgoing.put_nowait(proto.SubscribeResponse())
        self.server.deliver("a")
        async with self.client.subscribe("q") as subscription:
            self.assertEqual((await next_delivery(subscription)).receipt, "a")


class Closing(ClientTest):
    async def test_a_yielded_message_stays_leased_until_it_is_settled(self) -> None:
        self.server.deliver("a", "b", lease=1)
        async with self.client.subscribe("q") as subscription:
            delivery = await next_delivery(subscription)
        first, last = self.server.subscribed
        self.assertEqual((first.session, list(last.receipts), last.closing), (last.session, ["a"], True))
        await self.until(lambda: self.server.settled.count(("extend", "a")) >= 2)
        self.assertEqual(self.server.streams, 1)
        await delivery.ack()
        await self.until(lambda: self.server.streams == 0)

    async def test_nothing_is_yielded_once_closing_has_started(self) -> None:
        proceed = asyncio.Event()

        async def wait() -> None:
            await proceed.wait()

        self.server.on_settle = wait
        self.server.deliver("a", "b")
        subscription = self.client.subscribe("q")
        acking = asyncio.create_task((await next_delivery(subscription)).ack())
        await asyncio.sleep(0)
        closing = asyncio.create_task(subscription.close())
        await asyncio.sleep(0)
        self.assertIsNone(await asyncio.wait_for(anext(subscription, None), TIMEOUT))
        self.assertFalse(closing.done())
        proceed.set()
        await asyncio.gather(closing, acking)
        self.assertEqual(self.server.settled, [("ack", "a")])
        self.assertEqual(list(self.server.subscribed[1].receipts), [], "the buffered message is requeued")

    async def test_closing_the_client_ends_its_subscriptions(self) -> None:
        subscription = self.client.subscribe("q")
        self.server.deliver("a")
        await next_delivery(subscription)
        await self.client.close()
        await self.until(lambda: self.server.streams == 0)


class Backpressure(ClientTest):
    async def test_a_full_buffer_stops_reading_the_stream(self) -> None:
        """At-most-once messages need no credit, so only backpressure bounds them."""
        subscription = self.client.subscribe("q", max_in_flight=10)
        response = proto.SubscribeResponse(
            deliveries=[proto.Delivery(message=proto.Message(body=b"x")) for _ in range(5)]
        )
        for _ in range(100):
            self.server.outgoing.put_nowait(response)
        await self.until(self.server.outgoing.empty)
        self.assertEqual(len(subscription._ready), 15)
        for _ in range(500):
            await next_delivery(subscription)
        await subscription.close()
