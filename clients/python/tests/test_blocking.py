"""The blocking client: thread safety, shutdown and interrupts."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase, mock

from bbq_client import Client, Closed, Delivery, InvalidArgument, Published, proto
from bbq_client._stub import Writes
from bbq_client._threads import Bridge, LoopThread
from fake_server import TIMEOUT, Code, StatusError, FakeServer, start_server


class Blocking(TestCase):
    def setUp(self) -> None:
        self.server = FakeServer()
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        listening, profile = Bridge(self.loop).run(start_server(self.server))
        self.client = Client.connect(profile)

        def stop() -> None:
            self.client.close()
            Bridge(self.loop).run(listening.stop(None))
            self.loop.call_soon_threadsafe(self.loop.stop)

        self.addCleanup(stop)

    def deliver(self, *bodies: str) -> None:
        self.loop.call_soon_threadsafe(self.server.deliver, *bodies)

    def test_a_publisher_confirms_each_message(self) -> None:
        async def reject(request: proto.PublishRequest) -> None:
            if any(message.body == b"bad" for message in request.messages):
                raise StatusError(Code.INVALID_ARGUMENT, "INVALID_FIELD")

        self.server.on_publish = reject
        with self.client.publisher("q", call_messages_max=10, unconfirmed_max=100) as publisher:
            futures = [publisher.publish(str(index)) for index in range(1000)]
            self.assertEqual([future.result(TIMEOUT) for future in futures], [Published(1, False)] * 1000)
            bad = publisher.publish("bad")
            with self.assertRaises(InvalidArgument):
                bad.result(TIMEOUT)
            with self.assertRaises(InvalidArgument):
                publisher.flush()
        with self.assertRaises(Closed):
            publisher.publish("late")
        bodies = [int(message.body) for call in self.server.published for message in call.messages]
        self.assertEqual(bodies, list(range(1000)))

    def test_many_threads_share_a_publisher(self) -> None:
        publisher = self.client.publisher("q", unconfirmed_max=50)

        def publish() -> None:
            for future in [publisher.publish("x") for _ in range(40)]:
                future.result(TIMEOUT)

        threads = [threading.Thread(target=publish) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(TIMEOUT)
        self.assertEqual(sum(len(call.messages) for call in self.server.published), 320)
        publisher.close()

    def test_ack_later_takes_effect_before_a_later_nack(self) -> None:
        self.deliver("a")
        with self.client.subscribe("q") as subscription:
            delivery = next(subscription)
            proceed = threading.Event()
            self.client._thread.call_soon(proceed.wait, TIMEOUT)
            delivery.ack_later()
            is_settled = delivery.is_settled
            proceed.set()
            self.assertTrue(is_settled)
            delivery.nack()
        self.assertEqual(self.server.settled, [("ack", "a")])

    def test_ack_later_on_a_closed_client_is_logged(self) -> None:
        self.deliver("a")
        delivery = next(self.client.subscribe("q"))
        self.client.close()
        with self.assertLogs("bbq_client", "WARNING") as logs:
            delivery.ack_later()
        self.assertIn("may be redelivered: the client is closed", logs.output[0])

    def test_messages_are_consumed_and_settled(self) -> None:
        self.deliver("a", "b", "c")
        with self.client.subscribe("q") as subscription:
            first, second, third = (next(subscription) for _ in range(3))
            first.ack()
            second.nack(delay=1)
            third.ack_and_publish("results", "x")
            self.assertTrue(first.is_settled)
        self.assertEqual(self.server.settled, [("ack", "a"), ("nack", "b"), ("transact", "c")])

    def test_an_exception_nacks_the_yielded_message_but_an_exit_does_not(self) -> None:
        for error, settled in ((SystemExit(), []), (ValueError(), [("nack", "a")])):
            self.deliver("a", "b")
            with self.assertRaises(type(error)), self.client.subscribe("q") as subscription:
                next(subscription)
                raise error
            self.assertEqual(self.server.settled_at_leave, settled)

    def test_a_worker_ends_when_the_client_is_closed(self) -> None:
        started, done = threading.Event(), []

        def handler(job: Delivery) -> None:
            started.set()
            done.append(job.body)

        working = threading.Thread(target=lambda: self.client.work("q", handler))
        working.start()
        self.deliver("a")
        self.assertTrue(started.wait(TIMEOUT))
        self.client.close()
        working.join(TIMEOUT)
        self.assertEqual((working.is_alive(), done, self.server.settled), (False, [b"a"], [("ack", "a")]))

    def test_closing_waits_for_the_publish_of_another_thread(self) -> None:
        arrived = threading.Event()

        async def answer_while_closing(request: proto.PublishRequest) -> None:
            arrived.set()
            while not writes._is_closed:
                await asyncio.sleep(0.001)

        async def find_writes() -> Writes:
            return self.client._client._stub.writes

        writes = self.client._run(find_writes())
        self.server.on_publish = answer_while_closing
        with ThreadPoolExecutor() as pool, mock.patch("bbq_client.client.PUBLISHER_FLUSH_TIMEOUT", TIMEOUT):
            publishing = pool.submit(self.client.publish, "q", "x")
            self.assertTrue(arrived.wait(TIMEOUT))
            self.client.close()
            self.assertEqual(publishing.result(TIMEOUT), 1)

    def test_the_publishes_of_threads_share_calls_and_keep_their_own_results(self) -> None:
        calls: list[int] = []
        thread = self.client._thread

        async def reject(request: proto.PublishRequest) -> None:
            calls.append(len(request.messages))
            if any(message.body == b"bad" for message in request.messages):
                raise StatusError(Code.INVALID_ARGUMENT, "INVALID_FIELD")

        def hold_the_loop() -> None:
            held.set()
            end = time.monotonic() + TIMEOUT
            while len(thread._calls) < 4 and time.monotonic() < end:
                time.sleep(0.001)

        self.server.on_publish, held = reject, threading.Event()
        thread.call_soon(hold_the_loop)
        self.assertTrue(held.wait(TIMEOUT))
        with ThreadPoolExecutor(4) as pool:
            bad, *good = [pool.submit(self.client.publish, "q", body) for body in ("bad", "a", "b", "c")]
            self.assertEqual([each.result(TIMEOUT) for each in good], [1] * 3)
            self.assertIsInstance(bad.exception(TIMEOUT), InvalidArgument)
        self.assertEqual(calls[0], 4)

    def test_a_call_that_raises_on_the_loop_does_not_strand_those_behind_it(self) -> None:
        loop = asyncio.new_event_loop()
        self.addCleanup(loop.close)
        bridge, done = Bridge(loop), loop.create_future()
        bridge.call_soon(lambda: 1 / 0)
        bridge.call_soon(done.set_result, None)
        with self.assertLogs("asyncio", "ERROR"):
            loop.run_until_complete(asyncio.wait_for(done, TIMEOUT))

    def test_the_loop_yields_until_the_threads_that_it_woke_have_run_but_not_forever(self) -> None:
        thread, woken, order = LoopThread(), threading.Semaphore(0), list[str]()
        self.addCleanup(thread.stop)

        def wake_two() -> None:
            for _ in range(2):
                thread.wake(woken.release)
            thread.loop.call_soon(order.append, "loop")

        with mock.patch("bbq_client._threads.YIELD_TIMEOUT", TIMEOUT):
            thread.call_soon(wake_two)
            for _ in range(2):
                self.assertTrue(woken.acquire(timeout=TIMEOUT))
                order.append("thread")
                thread.on_woken()
            thread.run(asyncio.sleep(0))
        thread.call_soon(wake_two)
        thread.run(asyncio.sleep(0))
        self.assertEqual(order, ["thread", "thread", "loop", "loop"])

    def test_a_closed_client_rejects_calls(self) -> None:
        self.client.close()
        with self.assertRaises(Closed):
            self.client.publish("q", "x")
        self.client.close()

    def test_an_interrupted_call_is_cancelled(self) -> None:
        started, cancelled, never = threading.Event(), threading.Event(), asyncio.Event()

        async def forever() -> None:
            try:
                started.set()
                await never.wait()
            finally:
                cancelled.set()

        def interrupt(timeout: float | None) -> None:
            self.assertTrue(started.wait(TIMEOUT))
            raise KeyboardInterrupt

        with mock.patch("bbq_client._native.SimpleQueue") as queue, self.assertRaises(KeyboardInterrupt):
            queue.return_value.get = interrupt
            Bridge(self.loop).run(forever())
        self.assertTrue(cancelled.wait(TIMEOUT))

    def test_a_blocking_call_on_the_clients_loop_raises(self) -> None:
        async def inside() -> None:
            self.client.publish("q", "x")

        with self.assertRaisesRegex(RuntimeError, "another thread"):
            self.client._run(inside())
