"""Workers and subscriptions. The life-cycle table of tests/interop has more, for async handlers."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from typing import Any
from unittest.mock import patch

from bbq_client import Aborted, AsyncDelivery, Client, Delivery, InvalidArgument, Nack, NotFound, proto
from bbq_client._pacing import STALLED_AFTER
from bbq_client._rpc import Rpc
from bbq_client._status import transport_failure
from servers import TIMEOUT, ServerTest, next_delivery


class Threads(ServerTest):
    async def start(self, *arguments: Any, **options: Any) -> asyncio.Task[None]:
        self.blocking = await asyncio.to_thread(Client.connect, self.profile)
        self.addAsyncCleanup(asyncio.to_thread, self.blocking.close)
        self.release = threading.Event()
        self.addCleanup(self.release.set)
        return asyncio.create_task(asyncio.to_thread(self.blocking.work, *arguments, **options))

    async def test_each_of_many_fast_jobs_runs_once(self) -> None:
        handled: list[int] = []
        await self.client.publish_all(self.queue, ["x"] * 3000)
        await self.start(self.queue, lambda job: handled.append(job.sequence))
        await self.until_counts(self.queue, ready=0, leased=0)
        self.assertEqual(sorted(handled), list(range(1, 3001)))

    async def test_each_queue_has_its_own_slots(self) -> None:
        other, started = await self.new_queue(), []

        def handler(label: str) -> Any:
            def handle(job: Delivery) -> None:
                started.append((label, job.queue))
                self.release.wait(TIMEOUT)

            return handle

        for queue in self.queue, other:
            await self.client.publish_all(queue, ["x"] * 10)
        await self.start({self.queue: handler("one"), other: handler("other")}, concurrency={self.queue: 2})
        await self.until(lambda: len(started) == 10)
        await self.until_counts(self.queue, leased=2)
        await self.until_counts(other, leased=8)
        self.assertEqual(Counter(started), {("one", self.queue): 2, ("other", other): 8})

    async def test_concurrency_names_only_queues_with_a_handler(self) -> None:
        with self.assertRaisesRegex(ValueError, "'typo', which has no handler"):
            await self.client.work(self.queue, print, concurrency={"typo": 2})

    async def test_a_worker_fails_if_one_of_its_subscriptions_does(self) -> None:
        working = await self.start({self.queue: print, "missing": print})
        with self.assertRaisesRegex(NotFound, "missing"):
            await asyncio.wait_for(working, TIMEOUT)
        await self.until_counts(self.queue, consumers=0)

    async def test_handlers_that_hang_keep_their_slots_until_the_worker_fails(self) -> None:
        queue, started = await self.new_queue(processing_timeout=1), []

        def hang(job: Delivery) -> None:
            started.append(job)
            self.release.wait(TIMEOUT)

        await self.client.publish_all(queue, ["x"] * 10)
        working = await self.start({queue: hang, self.queue: print}, concurrency=2, grace=0)
        with self.assertRaisesRegex(Aborted, f"message [12] of {queue}, message [12] of {queue}"):
            await asyncio.wait_for(working, TIMEOUT)
        self.assertEqual([job.is_lost for job in started], [True, True])

    async def test_a_job_that_has_waited_behind_a_blocked_loop_gets_a_new_processing_timeout(self) -> None:
        queue = await self.new_queue(processing_timeout=5, max_attempts=1)
        deadlines: asyncio.Queue[int] = asyncio.Queue()

        async def handle(job: AsyncDelivery) -> None:
            if job.body == b"blocks":
                self.release.wait(0.6)
            deadlines.put_nowait(job._wire.lease_expires_at.ToMilliseconds())

        await self.client.publish_all(queue, ["blocks", "behind"])
        await self.start({queue: handle})
        first, second = [await asyncio.wait_for(deadlines.get(), TIMEOUT) for _ in range(2)]
        self.assertGreater(second - first, 500)

    async def test_closing_lets_a_handler_finish_and_publish(self) -> None:
        out, started = await self.new_queue(), threading.Event()

        def handler(job: Delivery) -> None:
            started.set()
            self.release.wait(TIMEOUT)
            self.blocking.publish(out, "done")

        await self.client.publish_all(self.queue, ["x"] * 3)
        working = await self.start(self.queue, handler, concurrency=1, max_in_flight=3)
        await self.until(started.is_set)
        await self.until_counts(self.queue, leased=3)
        closing = asyncio.create_task(asyncio.to_thread(self.blocking.close))
        await self.until_counts(self.queue, ready=2)
        self.release.set()
        await asyncio.gather(closing, working)
        await self.until_counts(self.queue, ready=2, leased=0)
        self.assertEqual(len(await self.stored(out)), 1)

    async def test_stopping_loses_no_message_of_an_at_most_once_queue(self) -> None:
        queue, handled = await self.new_queue(delivery="at_most_once"), []
        await self.client.publish_all(queue, ["x"] * 2000)
        working = await self.start(queue, lambda job: handled.append(job))
        await self.until(lambda: handled)
        await asyncio.to_thread(self.blocking.close)
        await working
        await self.until_counts(queue, ready=2000 - len(handled))


class BlockedLoop(ServerTest):
    """Each job blocks the event loop until the server has the acks of the jobs before it."""

    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        self.observer = await asyncio.to_thread(Client.connect, self.profile)
        self.addAsyncCleanup(asyncio.to_thread, self.observer.close)
        await self.client.publish_all(self.queue, ["x"] * 2)
        self.unacked: list[int] = []

    def block(self) -> None:
        deadline = time.monotonic() + TIMEOUT / 2
        while True:
            time.sleep(STALLED_AFTER)
            stats = self.observer.call(proto.GetQueueRequest(name=self.queue)).queue.stats
            if stats.ready + stats.leased + len(self.unacked) == 2 or time.monotonic() > deadline:
                return self.unacked.append(stats.ready + stats.leased)

    async def check_worker(self, awaits: int) -> None:
        async def handler(job: AsyncDelivery) -> None:
            for _ in range(awaits):
                await asyncio.sleep(0)
            self.block()

        self.working = asyncio.create_task(self.client.work(self.queue, handler, lease=600))
        await self.until(lambda: len(self.unacked) >= 2)
        self.assertEqual(self.unacked, [2, 1])

    async def test_a_heartbeat_is_sent_between_handlers(self) -> None:
        await self.check_worker(awaits=0)

    async def test_a_heartbeat_is_sent_between_handlers_that_await_first(self) -> None:
        await self.check_worker(awaits=3)

    async def test_a_heartbeat_is_sent_between_the_tasks_that_read_a_subscription(self) -> None:
        async def consume() -> None:
            job = await anext(jobs)
            self.block()
            job.ack_later()

        async with self.client.subscribe(self.queue, lease=600) as jobs, asyncio.timeout(TIMEOUT):
            await self.until_counts(self.queue, leased=2)
            await asyncio.gather(consume(), consume())
        self.assertEqual(self.unacked, [2, 1])


class Tasks(ServerTest):
    async def test_a_cancelled_worker_gives_grace_until_it_is_cancelled_again(self) -> None:
        gates: dict[int, asyncio.Event] = {}

        async def handler(job: AsyncDelivery) -> None:
            await gates.setdefault(job.sequence, asyncio.Event()).wait()

        await self.client.publish_all(self.queue, ["x"] * 3)
        working = asyncio.create_task(self.client.work(self.queue, handler, concurrency=2, max_in_flight=3))
        await self.until(lambda: len(gates) == 2)
        await self.until_counts(self.queue, leased=3)
        working.cancel()
        await self.until_counts(self.queue, ready=1, leased=2)
        gates[1].set()
        await self.until_counts(self.queue, ready=1, leased=1)
        working.cancel()
        await asyncio.wait([working], timeout=TIMEOUT)
        self.assertTrue(working.cancelled())
        jobs = await self.client.receive(self.queue, max_messages=3)
        self.assertEqual([(job.sequence, job.attempt) for job in jobs], [(2, 1), (3, 1)])

    async def test_cancelling_all_tasks_counts_no_attempt(self) -> None:
        async def main() -> None:
            started = asyncio.Event()

            async def handler(job: AsyncDelivery) -> None:
                started.set()
                await asyncio.Event().wait()

            self.working = asyncio.create_task(self.client.work(self.queue, handler))
            await started.wait()

        await self.client.publish(self.queue, "x")
        await asyncio.to_thread(asyncio.run, main())
        self.assertEqual([job.attempt for job in await self.client.receive(self.queue)], [1])

    async def test_a_stale_receipt_fails_only_its_own_transaction(self) -> None:
        out = await self.new_queue()
        await self.client.publish_all(self.queue, ["x"] * 3)
        jobs = await self.client.receive(self.queue, max_messages=3)
        await self.client.ack(self.queue, [jobs[1].receipt])
        results = await asyncio.gather(
            *(job.ack_and_publish(out, "y") for job in jobs), return_exceptions=True
        )
        self.assertEqual([type(result) for result in results], [list, Aborted, list])
        self.assertEqual([job.is_settled for job in jobs], [True, False, True])
        self.assertEqual(len(await self.stored(out)), 2)

    async def test_a_subscription_reopens_after_its_session_was_taken(self) -> None:
        async with self.client.subscribe(self.queue) as jobs:
            await self.until_counts(self.queue, consumers=1)
            request = proto.SubscribeRequest(queue=self.queue, session=jobs._session._request.session)
            with self.assertRaises(Aborted) as raised:
                async with asyncio.timeout(TIMEOUT):
                    async for _ in self.client.stream(request):
                        pass
            self.assertEqual(raised.exception.reason, "SESSION_TAKEN")
            await self.client.publish(self.queue, "x")
            await (await next_delivery(jobs)).ack()

    async def test_a_worker_that_cannot_start_leaves_no_subscription_behind(self) -> None:
        before = asyncio.all_tasks()
        with self.assertRaises(ValueError):
            await self.client.work({self.queue: print, "\ud800": print})
        self.assertEqual(asyncio.all_tasks() - before, set())

    async def test_only_the_first_settlement_counts(self) -> None:
        await self.client.publish(self.queue, "x")
        async with self.client.subscribe(self.queue) as jobs:
            job = await next_delivery(jobs)
            await asyncio.gather(job.nack(delay=600), job.ack())
        await self.until_counts(self.queue, retrying=1)

    async def test_an_ack_does_not_wait_for_the_heartbeat_in_flight(self) -> None:
        await self.client.publish_all(self.queue, ["a", "b", "c"])
        acks: list[str] = []
        release, send = asyncio.Event(), Rpc.probe

        async def probe(rpc: Rpc, request: Any, deadline: float) -> Any:
            acks.extend(request.acks)
            if len(acks) == 1:
                await release.wait()
            elif len(acks) == 3:
                raise transport_failure("bad gateway")
            return await send(rpc, request, deadline)

        async with self.client.subscribe(self.queue) as jobs:
            a, b, c = [await next_delivery(jobs) for _ in range(3)]
            with patch.object(Rpc, "probe", probe):
                a.ack_later()
                await self.until(lambda: acks)
                await b.ack()
                # The next regular heartbeat repeats an extra one that has failed.
                c.ack_later()
                await self.until(lambda: len(acks) == 3)
                release.set()
                await self.until_counts(self.queue, ready=0, leased=0)
        self.assertEqual(acks, [a.receipt, b.receipt, c.receipt, c.receipt])

    async def test_an_exception_nacks_only_the_messages_that_were_yielded(self) -> None:
        await self.client.publish_all(self.queue, ["x"] * 3)
        with self.assertRaises(KeyError):
            async with self.client.subscribe(self.queue) as jobs:
                (await next_delivery(jobs)).ack_later()
                await next_delivery(jobs)
                raise KeyError("sku")
        await self.until_counts(self.queue, ready=1, retrying=1, leased=0)

    async def test_a_contradictory_nack_is_refused_before_it_can_fail_a_heartbeat(self) -> None:
        for options in ({"dead_letter": True, "snooze": True}, {"unstarted": True, "delay": 1}):
            with self.assertRaises(InvalidArgument):
                Nack(**options)
