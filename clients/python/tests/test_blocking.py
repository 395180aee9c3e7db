"""The client without an event loop: the same one, from threads."""

from __future__ import annotations

import asyncio
import threading
from unittest import TestCase, mock

from bbq_client import Client, Closed, Delivery, InvalidArgument, Published, proto
from bbq_client._threads import run_in
from world import BOUND, Code, Refusal, Server, serving


class Blocking(TestCase):
    def setUp(self) -> None:
        self.server = Server()
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        listening, profile = run_in(self.loop, serving(self.server))
        self.client = Client.connect(profile)

        def stop() -> None:
            self.client.close()
            run_in(self.loop, listening.stop(None))
            self.loop.call_soon_threadsafe(self.loop.stop)

        self.addCleanup(stop)

    def deliver(self, *bodies: str) -> None:
        self.loop.call_soon_threadsafe(self.server.deliver, *bodies)

    def test_a_publisher_confirms_each_message(self) -> None:
        async def refuse(request: proto.PublishRequest) -> None:
            if any(message.body == b"bad" for message in request.messages):
                raise Refusal(Code.INVALID_ARGUMENT, "INVALID_FIELD")

        self.server.on_publish = refuse
        with self.client.publisher("q", call_messages_max=10, unconfirmed_max=100) as publisher:
            futures = [publisher.publish(str(at)) for at in range(1000)]
            self.assertEqual([future.result(BOUND) for future in futures], [Published(1, False)] * 1000)
            bad = publisher.publish("bad")
            with self.assertRaises(InvalidArgument):
                bad.result(BOUND)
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
                future.result(BOUND)

        threads = [threading.Thread(target=publish) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(BOUND)
        self.assertEqual(sum(len(call.messages) for call in self.server.published), 320)
        publisher.close()

    def test_an_ack_that_nobody_waits_for_counts_before_what_follows(self) -> None:
        self.deliver("a")
        with self.client.subscribe("q") as subscription:
            delivery = next(subscription)
            go_on = threading.Event()
            self.client._loop.call_soon_threadsafe(go_on.wait, BOUND)
            delivery.ack_later()
            is_settled = delivery.is_settled
            go_on.set()
            self.assertTrue(is_settled)
            delivery.nack()
        self.assertEqual(self.server.settled, [("ack", "a")])

    def test_an_ack_that_nobody_waits_for_is_logged_if_the_client_is_closed(self) -> None:
        self.deliver("a")
        delivery = next(self.client.subscribe("q"))
        self.client.close()
        with self.assertLogs("bbq_client", "WARNING") as logs:
            delivery.ack_later()
        self.assertIn("may come again: the client is closed", logs.output[0])

    def test_messages_are_consumed_and_settled(self) -> None:
        self.deliver("a", "b", "c")
        with self.client.subscribe("q") as subscription:
            first, second, third = (next(subscription) for _ in range(3))
            first.ack()
            second.nack(delay=1)
            third.ack_and_publish("results", "x")
            self.assertTrue(first.is_settled)
        self.assertEqual(self.server.settled, [("ack", "a"), ("nack", "b"), ("transact", "c")])

    def test_a_worker_ends_when_the_client_is_closed(self) -> None:
        begun, done = threading.Event(), []

        def handler(job: Delivery) -> None:
            begun.set()
            done.append(job.body)

        working = threading.Thread(target=lambda: self.client.work("q", handler))
        working.start()
        self.deliver("a")
        self.assertTrue(begun.wait(BOUND))
        self.client.close()
        working.join(BOUND)
        self.assertEqual((working.is_alive(), done, self.server.settled), (False, [b"a"], [("ack", "a")]))

    def test_a_closed_client_refuses(self) -> None:
        self.client.close()
        with self.assertRaises(Closed):
            self.client.publish("q", "x")
        self.client.close()

    def test_an_interrupted_call_is_cancelled(self) -> None:
        begun, cancelled, never = threading.Event(), threading.Event(), asyncio.Event()

        async def forever() -> None:
            try:
                begun.set()
                await never.wait()
            finally:
                cancelled.set()

        def interrupt() -> None:
            self.assertTrue(begun.wait(BOUND))
            raise KeyboardInterrupt

        with mock.patch("bbq_client._threads.SimpleQueue") as queue, self.assertRaises(KeyboardInterrupt):
            queue.return_value.get = interrupt
            run_in(self.loop, forever())
        self.assertTrue(cancelled.wait(BOUND))

    def test_the_loop_cannot_wait_for_itself(self) -> None:
        async def inside() -> None:
            self.client.publish("q", "x")

        with self.assertRaisesRegex(RuntimeError, "another thread"):
            self.client._run(inside())
