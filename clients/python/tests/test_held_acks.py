"""An ack that holds up nobody waits for others, and every other settlement is sent at once."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

from bbq_client import _session
from servers import ServerTest, next_delivery


class HeldAcks(ServerTest):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.enterContext(patch.object(_session, "ACK_DELAY", 3600))

    async def subscribe(self, queue):
        jobs = await self.enterAsyncContext(self.client.subscribe(queue, max_in_flight=6, lease=3600))
        # The first ack is sent at once.
        (await self.next_job(jobs, queue)).ack_later()
        await self.until_counts(queue, leased=0)
        return jobs

    async def next_job(self, jobs, queue):
        await self.client.publish(queue, "x")
        job = await next_delivery(jobs)
        # A renewal would take the acks along.
        jobs._session._renewal_timer.cancel()
        return job

    async def test_acks_wait_until_half_of_the_credit_is_used(self):
        jobs = await self.subscribe(self.queue)
        for _ in range(3):
            (await self.next_job(jobs, self.queue)).ack_later()
        self.assertEqual(len(jobs._session._unsent), 3)
        await self.next_job(jobs, self.queue)
        await self.until_counts(self.queue, leased=1)

    async def test_an_awaited_ack_takes_the_waiting_ones_along(self):
        jobs = await self.subscribe(self.queue)
        (await self.next_job(jobs, self.queue)).ack_later()
        await (await self.next_job(jobs, self.queue)).ack()
        await self.until_counts(self.queue, leased=0)

    async def test_the_ack_of_an_ordered_message_does_not_wait(self):
        queue = await self.new_queue(ordering="fifo")
        (await self.next_job(await self.subscribe(queue), queue)).ack_later()
        await self.until_counts(queue, leased=0)

    async def test_a_lone_ack_is_sent_after_the_delay(self):
        jobs = await self.subscribe(self.queue)
        job = await self.next_job(jobs, self.queue)
        loop = asyncio.get_running_loop()
        jobs._session._last_settled_at = (now := loop.time()) - 0.001
        with patch.object(_session, "ACK_DELAY", 0.01), patch.object(loop, "time", lambda: now):
            job.ack_later()
        self.assertIsNotNone(jobs._session._ack_timer)
        await self.until_counts(self.queue, leased=0, ready=0)

    async def test_a_frozen_clock_holds_no_ack(self):
        jobs = await self.subscribe(self.queue)
        both = [await self.next_job(jobs, self.queue) for _ in range(2)]
        for job in both:
            with patch.object(asyncio.get_running_loop(), "time", lambda: 1e12):
                job.ack_later()
            await self.until(lambda: not jobs._session._pending)

    async def test_closing_sends_the_waiting_acks(self):
        jobs = await self.subscribe(self.queue)
        (await self.next_job(jobs, self.queue)).ack_later()
        await jobs.close()
        await self.until_counts(self.queue, leased=0, ready=0)
