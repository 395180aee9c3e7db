"""A session is not ended while one of its settlements is pending."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest import mock

from bbq_client import AsyncDelivery
from fake_server import TIMEOUT, ClientTest, next_delivery


class Leaving(ClientTest):
    async def asyncSetUp(self) -> None:
        """The server holds all settlements until `answer` is set, and closing does not wait for it."""
        await super().asyncSetUp()
        self.arrived, self.answer = asyncio.Event(), asyncio.Event()

        async def hold(*request: object) -> None:
            self.arrived.set()
            await self.answer.wait()

        self.server.on_settle = self.server.on_transact = hold
        self.enterContext(mock.patch.multiple("bbq_client.subscription", FLUSH_TIMEOUT=0, CLOSE_TIMEOUT=0))

    async def asyncTearDown(self) -> None:
        self.answer.set()
        await super().asyncTearDown()

    async def expect_kept(self, *receipts: str) -> None:
        """Waits for a closing stream. It must list exactly `receipts`."""
        await self.until(lambda: self.server.subscribed[-1].closing)
        self.assertEqual(tuple(self.server.subscribed[-1].receipts), receipts)

    async def answer_and_expect_leave(self, *settled: tuple[str, str]) -> None:
        with mock.patch("bbq_client.subscription.CLOSE_TIMEOUT", TIMEOUT):
            self.answer.set()
            await self.until(lambda: not self.client._state.subscriptions)
        self.assertCountEqual(self.server.settled_at_leave or [], settled)

    async def test_a_closed_subscription_keeps_only_the_leases_of_pending_acks(self) -> None:
        self.server.deliver("acked", "unsettled", "buffered")
        async with self.client.subscribe("q") as subscription:
            (await next_delivery(subscription)).ack_later()
            unsettled = await next_delivery(subscription)
        await self.expect_kept("acked")
        self.assertTrue(unsettled.is_lost)
        await self.answer_and_expect_leave(("ack", "acked"))

    async def test_an_ack_by_receipt_keeps_the_session_too(self) -> None:
        self.server.deliver("a")
        async with self.client.subscribe("q") as subscription:
            acking = asyncio.create_task(self.client.ack("q", [(await next_delivery(subscription)).receipt]))
            await self.arrived.wait()
        await self.expect_kept("a")
        await self.answer_and_expect_leave(("ack", "a"))
        await acking

    async def test_a_settlement_that_starts_during_the_close_is_awaited(self) -> None:
        self.server.deliver("a", "b")
        subscription, commit = self.client.subscribe("q"), asyncio.Event()
        first, second = await next_delivery(subscription), await next_delivery(subscription)

        async def hold(request: object) -> None:
            await commit.wait()

        self.server.on_transact = hold
        committing = asyncio.create_task(first.ack_and_publish("results", "x"))
        await self.until(lambda: bool(self.server.transacted))
        await subscription.close()
        await self.expect_kept("a", "b")
        second.ack_later()
        commit.set()
        await committing
        await self.server_round_trips()
        self.assertIsNone(self.server.settled_at_leave)
        await self.answer_and_expect_leave(("transact", "a"), ("ack", "b"))

    async def server_round_trips(self) -> None:
        """Lets the client do all that it would do without a timer or an answer."""
        for _ in range(10):
            await self.client.publish("other", "x")

    async def test_a_client_that_gives_up_on_an_ack_does_not_end_its_session(self) -> None:
        self.server.deliver("a")
        (await next_delivery(self.client.subscribe("q"))).ack_later()
        await self.arrived.wait()
        with (
            mock.patch("bbq_client.client.PUBLISHER_FLUSH_TIMEOUT", 0),
            mock.patch("bbq_client.subscription.CLOSE_TIMEOUT", 0.1),
            self.assertLogs("bbq_client", "WARNING") as logs,
        ):
            await self.client.close()
        self.assertIn("cannot settle message 97", str(logs.output))
        self.assertIsNone(self.server.settled_at_leave)

    async def test_a_stopping_worker_waits_for_its_acks_for_the_rest_of_its_grace_period(self) -> None:
        working = asyncio.create_task(self.client.work("q", lambda job: None, grace=10 * TIMEOUT))
        self.server.deliver("a")
        await self.arrived.wait()
        (worker,) = self.client._state.workers
        worker.stop()
        await self.until(lambda: worker._subscription._leaving is not None)
        await self.server_round_trips()
        self.assertFalse(working.done())
        await self.answer_and_expect_leave(("ack", "a"))
        await working

    async def test_the_ack_of_a_cancelled_handler_keeps_its_lease_after_the_grace_period(self) -> None:
        started = asyncio.Event()

        async def handler(job: AsyncDelivery) -> None:
            started.set()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            job.ack_later()

        working = asyncio.create_task(self.client.work("q", handler, grace=0))
        self.server.deliver("a")
        await started.wait()
        (worker,) = self.client._state.workers
        worker.stop()
        await asyncio.wait_for(working, TIMEOUT)
        await self.expect_kept("a")
        self.assertEqual(list(worker._subscription._leases.held), ["a"])
        await self.answer_and_expect_leave(("ack", "a"))
