"""Subscriptions: reconnects, closing and backpressure."""

from __future__ import annotations

import asyncio
from unittest import mock

from bbq_client import AsyncClient, AsyncSubscription, PermissionDenied, proto
from bbq_client.subscription import DOUBT_AFTER, FAST_RETRY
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
        await self.until(lambda: len(subscription._leases.held) == 2)
        self.assertEqual((await next_delivery(subscription)).receipt, "c")
        self.assertFalse(first.is_lost)
        await first.ack()
        await subscription.close()

    async def test_after_a_silence_a_buffered_message_is_yielded_only_if_its_lease_is_confirmed(self) -> None:
        subscription = self.client.subscribe("q")
        self.server.deliver("a", "b", "c")
        await next_delivery(subscription)
        self.server.refused["b"] = proto.ReceiptFailureReason.SUPERSEDED
        subscription._leases.heard_at -= DOUBT_AFTER
        self.assertEqual((await next_delivery(subscription)).receipt, "c")

    async def test_a_stale_delivery_is_yielded_in_order_and_only_if_its_lease_is_confirmed(self) -> None:
        self.server.refused["b"] = proto.ReceiptFailureReason.SUPERSEDED
        for auto_extend in (True, False):
            async with self.client.subscribe("q", auto_extend=auto_extend) as subscription:
                self.server.deliver("b", "c", age=301)
                self.server.deliver("d", age=0)
                receipts = [(await next_delivery(subscription)).receipt for _ in range(2)]
                self.assertEqual(receipts, ["c", "d"])
            await self.until(lambda: self.server.streams == 0)

    async def test_without_auto_extend_only_stale_deliveries_are_extended(self) -> None:
        subscription = self.client.subscribe("q", auto_extend=False)
        self.server.deliver("a", age=100)
        self.server.deliver("b", age=3600)
        self.assertEqual([(await next_delivery(subscription)).receipt for _ in range(2)], ["a", "b"])
        self.assertEqual([list(request.receipts) for request in self.server.extends], [["b"]])

    async def test_the_first_retries_come_fast(self) -> None:
        for _ in range(8):
            self.server.outgoing.put_nowait(StatusError(Code.UNAVAILABLE, "LEADER_CHANGED"))
        self.server.deliver("a")
        with (
            mock.patch.object(self.client._rpc.channel, "sleep") as sleep,
            mock.patch("bbq_client.subscription.SESSION_WAIT", TIMEOUT),
            mock.patch("bbq_client.subscription.BACKOFF_RESET_AFTER", TIMEOUT),
            mock.patch("random.uniform", max),
        ):
            await next_delivery(self.client.subscribe("q"))
        self.assertEqual([call.args[0] for call in sleep.call_args_list], [0, 0.1, 0.2, *[FAST_RETRY] * 5])

    async def test_a_session_that_a_stale_request_took_is_resumed(self) -> None:
        self.server.outgoing.put_nowait(StatusError(Code.ABORTED, "SESSION_TAKEN"))
        self.server.deliver("a")
        self.assertEqual((await next_delivery(self.client.subscribe("q"))).receipt, "a")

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
    async def test_closing_sends_pending_acks_and_then_ends_the_session(self) -> None:
        self.server.deliver("a", "b", "c")
        async with self.client.subscribe("q") as subscription:
            (await next_delivery(subscription)).ack_later()
            held = await next_delivery(subscription)
        first, last = self.server.subscribed
        self.assertEqual((first.session, list(last.receipts), last.closing), (last.session, [], True))
        self.assertEqual((self.server.settled_at_leave, held.is_lost), ([("ack", "a")], True))

    async def test_an_exception_nacks_only_the_unsettled_messages_that_were_yielded(self) -> None:
        async def in_subscription(client: AsyncClient) -> None:
            async with client.subscribe("q") as subscription:
                await fail(subscription)

        async def in_client(client: AsyncClient) -> None:
            async with client:
                await fail(client.subscribe("q"))

        async def in_finally(client: AsyncClient) -> None:
            try:
                await fail(client.subscribe("q"))
            finally:
                await client.close()

        async def fail(subscription: AsyncSubscription) -> None:
            self.server.deliver("a", "b", "c")
            await (await next_delivery(subscription)).ack()
            await next_delivery(subscription)
            raise ValueError("poison")

        for consume in (in_subscription, in_client, in_finally):
            self.server.settled.clear()
            async with AsyncClient.connect(self.profile) as client:
                with self.assertRaises(ValueError):
                    await consume(client)
            self.assertEqual(self.server.settled_at_leave, [("ack", "a"), ("nack", "b")])
            self.assertRegex(self.server.nacks[-1].reason, r"^ValueError: poison\n  File .*, in fail\n")

    async def test_a_cancellation_nacks_nothing(self) -> None:
        self.server.deliver("a")
        with self.assertRaises(asyncio.CancelledError):
            async with self.client.subscribe("q") as subscription:
                await next_delivery(subscription)
                raise asyncio.CancelledError
        self.assertEqual(self.server.settled_at_leave, [])

    async def test_closing_does_not_wait_for_an_unreachable_server(self) -> None:
        subscription = self.client.subscribe("q")
        await self.listening.stop(None)
        await self.until(lambda: subscription._is_unreachable)
        with mock.patch("bbq_client.subscription.CLOSE_TIMEOUT", 2 * TIMEOUT):
            await asyncio.wait_for(subscription.close(), TIMEOUT)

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
        self.assertEqual(self.server.settled_at_leave, [])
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
        await self.until(lambda: self.server.outgoing.empty() and len(subscription._ready) >= 15)
        self.assertEqual(len(subscription._ready), 15)
        for _ in range(500):
            await next_delivery(subscription)
        await subscription.close()
