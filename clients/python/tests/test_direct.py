"""A thread that publishes often makes its own calls, with the guarantees of the event loop's calls."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from bbq_client import Client, Closed, FailedPrecondition, Message, NotFound, _direct, _process, proto
from servers import TIMEOUT, ServerTest


def publisher_of(client):
    return _process.current().states[client._client._identity.id, client._thread.loop].direct


def warm_up(client, queue):
    """Publishes until the next publish will be direct."""
    end = time.monotonic() + TIMEOUT
    while not publisher_of(client)._idle:
        assert time.monotonic() < end, "no direct connection was opened"
        client.publish(queue, "warm")


class Direct(ServerTest):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        # No test depends on the machine's speed.
        self.enterContext(
            patch.multiple(_direct, PATIENCE=TIMEOUT, IDLE_MAX=TIMEOUT, MISSES_MIN=1, REVIEW_INTERVAL=0.02)
        )
        self.warm_queue = await self.new_queue()

    async def warm_client(self, profile):
        client = await asyncio.to_thread(Client.connect, profile)
        self.addAsyncCleanup(asyncio.to_thread, client.close)
        await asyncio.to_thread(warm_up, client, self.warm_queue)
        return client

    async def bodies(self):
        return [each.message.body for each in await self.stored(self.queue)]

    async def test_a_publish_needs_no_turn_of_the_loop(self):
        client = await self.warm_client(self.profile)
        is_blocked, may_go_on = threading.Event(), threading.Event()
        self.addCleanup(may_go_on.set)
        client._thread.call_soon(lambda: (is_blocked.set(), may_go_on.wait()))
        await asyncio.to_thread(is_blocked.wait)
        # Together they exceed every flow-control window that a connection starts with.
        for sequence in range(1, 101):
            publishing = asyncio.to_thread(client.publish, self.queue, bytes(30_000))
            self.assertEqual((await asyncio.wait_for(publishing, TIMEOUT)).sequence, sequence)

    async def test_any_number_of_threads_get_their_own_sequences(self):
        client = await self.warm_client(self.profile)
        first = itertools.count(1, 200)
        for threads in 2, 16, 1:
            with ThreadPoolExecutor(threads) as pool:
                published = pool.map(client.publish, [self.queue] * 200, ["x"] * 200)
                sequences = sorted(each.sequence for each in await asyncio.to_thread(list, published))
            self.assertEqual(sequences, list(range(start := next(first), start + 200)))

    async def test_a_publish_whose_answer_is_lost_is_stored_once(self):
        proxy = await self.start_proxy()
        client = await self.warm_client(proxy.profile)
        proxy.calls.clear()
        proxy.error_pages.append(502)
        self.assertEqual((await asyncio.to_thread(client.publish, self.queue, "x")).sequence, 1)
        (_, first), (_, repeat) = proxy.calls
        self.assertEqual((repeat, await self.bodies()), (first, [b"x"]))

    async def test_a_publish_that_is_answered_late_is_repeated_by_the_loop(self):
        proxy = await self.start_proxy()
        client = await self.warm_client(proxy.profile)
        proxy.calls.clear()
        proxy.answering.clear()
        publisher_of(client)._connection._socket.settimeout(0.05)
        publishing = asyncio.create_task(asyncio.to_thread(client.publish, self.queue, "x"))
        await self.until(lambda: len(proxy.calls) == 2)
        proxy.answering.set()
        self.assertEqual(((await publishing).sequence, await self.bodies()), (1, [b"x"]))

    async def test_a_silent_server_is_pinged_as_soon_as_the_direct_call_fails(self):
        proxy = await self.start_proxy()
        client = await self.warm_client(proxy.profile)
        direct = publisher_of(client)._connection
        direct._socket.settimeout(0.05)
        with patch.multiple("bbq_client._http2", KEEPALIVE_TIME=3600, KEEPALIVE_TIMEOUT=0.05):
            proxy.is_silent = True
            publishing = asyncio.create_task(
                asyncio.to_thread(client.with_deadline(3600).publish, self.queue, "x")
            )
            await self.until(lambda: not direct.parent.is_usable)
        proxy.is_silent = False
        await publishing
        self.assertEqual(await self.bodies(), [b"x"])

    async def test_errors_say_that_nothing_was_stored(self):
        client = await self.warm_client(self.profile)
        with self.assertRaises(FailedPrecondition) as refused:
            await asyncio.to_thread(client.publish, self.queue, Message("x", deduplication_id="no window"))
        self.assertTrue(publisher_of(client)._connection.is_usable)
        with self.assertRaises(NotFound) as missing:
            await asyncio.to_thread(client.publish, "missing", "x")
        self.assertTrue(refused.exception.is_unprocessed and missing.exception.is_unprocessed)

    async def test_a_missing_queue_of_tasks_is_created(self):
        client = await self.warm_client(self.profile)
        await self.client.call(proto.DeleteQueueRequest(name=self.queue))
        client._client._identity.declared_queues.add(self.queue)
        await asyncio.to_thread(client.publish, self.queue, "x")
        self.assertEqual(await self.bodies(), [b"x"])

    async def test_closing_waits_for_a_publish_and_its_repeat(self):
        proxy = await self.start_proxy()
        client = await self.warm_client(proxy.profile)
        direct = publisher_of(client)
        proxy.calls.clear()
        proxy.answering.clear()
        proxy.error_pages.append(502)
        publishing = asyncio.create_task(asyncio.to_thread(client.publish, self.queue, "x"))
        await self.until(lambda: proxy.calls)
        closing = asyncio.create_task(asyncio.to_thread(client.close))
        await self.until(lambda: direct._is_closed)
        proxy.answering.set()
        await closing
        self.assertEqual(((await publishing).sequence, len(direct._idle)), (1, 0))
        with self.assertRaises(Closed):
            client.publish(self.queue, "y")

    async def test_an_unused_connection_is_closed(self):
        direct = publisher_of(await self.warm_client(self.profile))
        [connection] = direct._idle
        with patch.object(_direct, "IDLE_MAX", 0):
            await self.until(lambda: connection._socket.fileno() < 0 and not direct._is_reviewing)

    async def test_an_interrupt_closes_the_connection_and_leaves_the_client_usable(self):
        client = await self.warm_client(self.profile)
        connection = publisher_of(client)._connection
        with patch.object(connection, "_receive", side_effect=KeyboardInterrupt):
            self.assertRaises(KeyboardInterrupt, client.publish, self.warm_queue, "x")
        self.assertLess(connection._socket.fileno(), 0)
        self.assertEqual(client.publish(self.queue, "y").sequence, 1)

    async def test_children_that_are_forked_during_publishes_use_their_own_connections(self):
        client = await self.warm_client(self.profile)
        stop = threading.Event()

        def publish_until_stopped():
            while not stop.is_set():
                client.publish(self.warm_queue, "x")

        def fork():
            if (pid := os.fork()) == 0:
                try:
                    signal.alarm(TIMEOUT)
                    client.publish(self.queue, "child")
                finally:
                    os._exit(0)
            os.waitpid(pid, 0)

        with ThreadPoolExecutor(2) as pool:
            publisher = pool.submit(publish_until_stopped)
            try:
                for _ in range(10):
                    await asyncio.wrap_future(pool.submit(fork))
            finally:
                stop.set()
        publisher.result()
        self.assertEqual(await self.bodies(), [b"child"] * 10)
