"""At-most-once messages cannot be returned, so each one that arrives is handled or counted in a warning."""

from __future__ import annotations

import asyncio
from unittest import mock

from bbq_client import AsyncDelivery, proto
from fake_server import TIMEOUT, ClientTest, Code, StatusError, next_delivery

COUNT = 50


class AtMostOnce(ClientTest):
    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        self.enterContext(mock.patch("bbq_client.subscription.CLOSE_TIMEOUT", TIMEOUT))
        self.handled: list[int] = []
        self.proceed = asyncio.Event()
        for sequence in range(COUNT):
            delivery = proto.Delivery(sequence=sequence)
            self.server.outgoing.put_nowait(proto.SubscribeResponse(deliveries=[delivery]))

    async def stop_a_busy_worker(self, grace: float) -> asyncio.Task[None]:
        async def handler(job: AsyncDelivery) -> None:
            self.handled.append(job.sequence)
            await self.proceed.wait()

        working = asyncio.create_task(self.client.work("q", handler, concurrency=2, grace=grace))
        await self.until(lambda: self.server.outgoing.empty() and len(self.handled) == 2)
        (worker,) = self.client._state.workers
        worker.stop()
        await self.until(lambda: self.server.subscribed[-1].closing)
        return working

    async def test_a_stopping_worker_handles_all_that_was_sent(self) -> None:
        with self.assertNoLogs("bbq_client", "WARNING"):
            working = await self.stop_a_busy_worker(grace=2 * TIMEOUT)
            self.proceed.set()
            await asyncio.wait_for(working, TIMEOUT)
        self.assertEqual(self.handled, list(range(COUNT)))

    async def test_what_is_left_after_the_grace_period_is_counted(self) -> None:
        with self.assertLogs("bbq_client", "WARNING") as logs:
            await asyncio.wait_for(await self.stop_a_busy_worker(grace=0), TIMEOUT)
        self.assertIn(f"q: closing discarded {COUNT - 2} at-most-once", logs.output[-1])

    async def test_closing_a_subscription_counts_what_it_discards(self) -> None:
        with self.assertLogs("bbq_client", "WARNING") as logs:
            async with self.client.subscribe("q", max_in_flight=2) as subscription:
                await next_delivery(subscription)
                await self.until(self.server.outgoing.empty)
        self.assertIn(f"q: closing discarded {COUNT - 1} at-most-once", logs.output[-1])

    async def test_a_broken_stream_is_read_to_its_end_and_reported(self) -> None:
        self.server.outgoing.put_nowait(StatusError(Code.UNAVAILABLE))
        self.server.deliver("a")
        with self.assertLogs("bbq_client", "WARNING") as logs:
            async with self.client.subscribe("q", max_in_flight=2) as subscription:
                sequences = [(await next_delivery(subscription)).sequence for _ in range(COUNT + 1)]
        self.assertEqual(sequences, [*range(COUNT), ord("a")])
        self.assertIn("q: at-most-once messages in transit may be lost", logs.output[0])
