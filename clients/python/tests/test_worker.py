"""Workers: how messages are settled when handlers fail, leases are lost, or the worker stops."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from contextlib import suppress
from typing import Any
from unittest import mock

from bbq_client import AsyncDelivery, Delivery, NotFound, Permanent, RetryAfter, Snooze
from fake_server import TIMEOUT, ClientTest, Code, StatusError


class Workers(ClientTest):
    def work(self, handler: Any, concurrency: int = 8, grace: float = TIMEOUT) -> asyncio.Task[None]:
        """With `max_in_flight`, no buffered message is returned, however long it waits on a busy machine."""
        work = self.client.work("q", handler, concurrency=concurrency, grace=grace, max_in_flight=100)
        return asyncio.create_task(work)

    async def stop(self, working: asyncio.Task[None]) -> None:
        (worker,) = self.client._state.workers
        await asyncio.wait_for(worker.stop_and_wait(), TIMEOUT)
        await working

    async def test_the_handlers_outcome_decides_the_settlement(self) -> None:
        async def handler(job: AsyncDelivery) -> None:
            match job.body:
                case b"permanent":
                    raise Permanent("no such picture")
                case b"later":
                    raise RetryAfter(7)
                case b"zzz":
                    raise Snooze(5)
                case b"error":
                    raise ValueError("ж" * 1000)
                case b"both":
                    await job.ack_and_publish("results", "done")
                case b"self":
                    await job.nack(delay=60)

        with self.assertLogs("bbq_client", "WARNING") as logs:
            working = self.work(handler)
            self.server.deliver("permanent", "later", "error", "both", "self", "fine", "zzz")
            await self.until(lambda: len(self.server.settled) == 7)
            await self.stop(working)
        self.assertIn(("ack", "fine"), self.server.settled)
        self.assertIn(("transact", "both"), self.server.settled)
        self.assertEqual(len(self.server.settled), 7, "each is settled once")
        nacks = {nack.receipts[0]: nack for nack in self.server.nacks}
        self.assertTrue(nacks["permanent"].dead_letter)
        self.assertRegex(nacks["permanent"].reason, r"^Permanent: no such picture\n  File .*, in handler$")
        self.assertEqual((nacks["later"].dead_letter, nacks["later"].delay.seconds), (False, 7))
        self.assertEqual((nacks["zzz"].snooze, nacks["zzz"].delay.seconds), (True, 5))
        self.assertEqual(nacks["self"].delay.seconds, 60)
        self.assertFalse(nacks["error"].HasField("delay"), "the queue's backoff")
        self.assertRegex(nacks["error"].reason, r"^ValueError: ж{256}\n  File .*, in handler$")
        self.assertEqual(len([line for line in logs.output if "failed at attempt 1" in line]), 3)
        (failure,) = (line for line in logs.output if "ValueError" in line)
        self.assertRegex(failure, "(?s)Traceback.*in handler")

    async def test_a_server_restart_does_not_interrupt_handlers(self) -> None:
        proceed, done = asyncio.Event(), []

        async def handler(job: AsyncDelivery) -> None:
            await proceed.wait()
            done.append(job.body)

        working = self.work(handler, concurrency=1)
        self.server.deliver("a", "b")
        await self.until(lambda: self.server.outgoing.empty() and self.server.streams == 1)
        self.server.restart()
        await self.until(lambda: len(self.server.subscribed) == 2)
        first, second = self.server.subscribed
        self.assertEqual((list(first.receipts), list(second.receipts)), ([], ["a", "b"]))
        self.assertEqual(first.session, second.session)
        self.assertEqual(len(first.session), 32)
        proceed.set()
        await self.until(lambda: len(self.server.settled) == 2)
        self.assertEqual((done, sorted(self.server.settled)), ([b"a", b"b"], [("ack", "a"), ("ack", "b")]))
        await self.stop(working)

    async def test_a_cancelled_handler_is_settled_only_by_its_own_call(self) -> None:
        ended: list[str] = []
        started = asyncio.Event()

        async def handler(job: AsyncDelivery) -> None:
            if job.body != b"last":
                started.set()
                try:
                    await asyncio.Event().wait()
                except asyncio.CancelledError:
                    ended.append(job.body.decode())
                    if job.body == b"raises":
                        raise
                    if job.body == b"acks":
                        await job.ack()

        working = self.work(handler, concurrency=1)
        for body in ("raises", "returns", "acks"):
            started.clear()
            self.server.deliver(body)
            await started.wait()
            self.server.lose(body)
        self.server.deliver("last")
        await self.until(lambda: ("ack", "last") in self.server.settled)
        await self.stop(working)
        self.assertEqual(ended, ["raises", "returns", "acks"])
        self.assertCountEqual(self.server.settled, [("ack", "acks"), ("ack", "last")])

    async def test_a_handler_that_ignores_its_cancellation_gives_up_its_slot(self) -> None:
        started: list[bytes] = []
        proceed = threading.Event()
        self.addCleanup(proceed.set)

        def blocking(job: Delivery) -> None:
            started.append(job.body)
            if job.body == b"hangs":
                proceed.wait()

        async def asynchronous(job: AsyncDelivery) -> None:
            started.append(job.body)
            while job.body == b"hangs" and not proceed.is_set():
                with suppress(asyncio.CancelledError):
                    await self.until(proceed.is_set)

        for handler in (blocking, asynchronous):
            started.clear()
            self.server.settled.clear()
            with self.assertLogs("bbq_client", "WARNING") as logs:
                working = self.work(handler, concurrency=1, grace=0)
                self.server.deliver("hangs")
                await self.until(lambda: bool(started))
                self.server.lose("hangs", "TIMED_OUT")
                self.server.deliver("next")
                await self.until(lambda: self.server.settled == [("ack", "next")])
            self.assertIn("a handler that ignores this keeps running", logs.output[0])
            with mock.patch("bbq_client.worker.CLEANUP_TIMEOUT", 0):
                await self.stop(working)
            await self.until(lambda: self.server.streams == 0)

    async def test_concurrency_stays_the_same_after_cancelled_handlers_have_ended(self) -> None:
        started: list[bytes] = []

        async def handler(job: AsyncDelivery) -> None:
            started.append(job.body)
            await asyncio.Event().wait()

        working = self.work(handler, concurrency=1, grace=0)
        self.server.deliver("a")
        await self.until(lambda: bool(started))
        self.server.lose("a")
        self.server.deliver("b", "c")
        await self.until(lambda: b"b" in started)
        await self.stop(working)
        self.assertEqual(started, [b"a", b"b"])

    async def test_a_handler_is_cancelled_when_no_extension_succeeds_for_a_lease(self) -> None:
        cancelled = asyncio.Event()

        async def handler(job: AsyncDelivery) -> None:
            self.server.on_extend = asyncio.Event().wait
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()

        with self.assertLogs("bbq_client", "WARNING") as logs:
            working = self.work(handler)
            self.server.deliver("a", lease=1)
            await asyncio.wait_for(cancelled.wait(), TIMEOUT)
        await self.stop(working)
        self.assertIn("q: message 97 is cancelled at attempt 1: its lease could not be", logs.output[0])
        self.assertEqual(self.server.settled, [])

    async def test_a_cancelled_thread_keeps_extending_and_is_not_acked_when_it_returns(self) -> None:
        jobs: list[Delivery] = []
        proceed = threading.Event()

        def handler(job: Delivery) -> None:
            self.server.on_extend = asyncio.Event().wait
            jobs.append(job)
            proceed.wait(TIMEOUT)

        working = self.work(handler)
        self.server.deliver("a", lease=1)
        await self.until(lambda: bool(jobs) and jobs[0].is_lost)
        before = self.server.extensions("a")
        await self.until(lambda: self.server.extensions("a") > before + 1)
        proceed.set()
        await self.stop(working)
        self.assertEqual(self.server.settled, [])

    async def test_sigterm_requeues_buffered_messages_and_lets_handlers_finish(self) -> None:
        proceed, started = asyncio.Event(), asyncio.Event()

        async def handler(job: AsyncDelivery) -> None:
            started.set()
            await proceed.wait()

        before = signal.getsignal(signal.SIGTERM)
        working = self.work(handler, concurrency=1)
        self.server.deliver("a", "b", "c")
        await started.wait()
        os.kill(os.getpid(), signal.SIGTERM)
        await self.until(lambda: len(self.server.subscribed) == 2)
        last = self.server.subscribed[1]
        self.assertEqual((list(last.receipts), last.closing), (["a"], True), "the others are requeued")
        self.assertFalse(working.done())
        proceed.set()
        await asyncio.wait_for(working, TIMEOUT)
        self.assertEqual(self.server.settled_at_leave, [("ack", "a")])
        await self.until(lambda: self.server.streams == 0)
        self.assertIs(signal.getsignal(signal.SIGTERM), before)

    async def test_a_handler_that_outlasts_the_grace_period_is_cancelled_and_requeued(self) -> None:
        cancelled, started = [], asyncio.Event()

        async def handler(job: AsyncDelivery) -> None:
            started.set()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                cancelled.append(job.body)

        working = self.work(handler, grace=0.01)
        self.server.deliver("a")
        await started.wait()
        await self.stop(working)
        self.assertEqual((cancelled, self.server.settled_at_leave), ([b"a"], []))

    async def test_a_worker_raises_if_the_queue_does_not_exist(self) -> None:
        self.server.outgoing.put_nowait(StatusError(Code.NOT_FOUND, "QUEUE_NOT_FOUND"))
        with self.assertRaises(NotFound):
            await asyncio.wait_for(self.work(lambda job: None), TIMEOUT)

    async def test_blocking_handlers_run_in_threads_at_the_same_time(self) -> None:
        both, seen = threading.Barrier(2, timeout=TIMEOUT), []

        def handler(job: Delivery) -> None:
            both.wait()
            seen.append(threading.current_thread().name.rpartition("-")[0])
            if job.body == b"b":
                job.ack_and_publish("results", "b")

        working = self.work(handler, concurrency=2)
        self.server.deliver("a", "b")
        await self.until(lambda: len(self.server.settled) == 2)
        self.assertEqual(seen, ["bbq-handler"] * 2)
        self.assertEqual(sorted(self.server.settled), [("ack", "a"), ("transact", "b")])
        await self.stop(working)

    async def test_closing_the_client_lets_handlers_finish(self) -> None:
        started, proceed = asyncio.Event(), asyncio.Event()

        async def handler(job: AsyncDelivery) -> None:
            started.set()
            await proceed.wait()

        working = self.work(handler)
        self.server.deliver("a")
        await started.wait()
        closing = asyncio.create_task(self.client.close())
        await self.until(lambda: len(self.server.subscribed) == 2)
        proceed.set()
        await asyncio.wait_for(closing, TIMEOUT)
        await asyncio.wait_for(working, TIMEOUT)
        self.assertEqual(self.server.settled, [("ack", "a")])
