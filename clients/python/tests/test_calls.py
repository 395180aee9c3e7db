"""Calls: which are repeated, until when, and what is said of those that fail."""

from __future__ import annotations

import asyncio
from unittest import mock

from bbq_client import (
    Aborted,
    AsyncClient,
    BbqError,
    Closed,
    ConnectFailed,
    DeadlineExceeded,
    NotFound,
    Profile,
    ResourceExhausted,
    Unavailable,
    proto,
)
from bbq_client import _calls
from world import BOUND, Case, Code, Refusal, Server, serving


class Repeating(Case):
    async def test_a_publish_that_is_repeated_keeps_its_number(self) -> None:
        tried: list[proto.PublishRequest] = []

        async def fail_twice(request: proto.PublishRequest) -> None:
            tried.append(request)
            if len(tried) <= 2:
                raise Refusal(Code.UNAVAILABLE, "STORE_FAILED", retry=0.001)

        self.server.on_publish = fail_twice
        await self.client.publish("q", "a")
        await self.client.publish("q", "b")
        self.assertEqual([request.request_sequence for request in tried], [1, 1, 1, 2])
        self.assertEqual([request.first_unconfirmed_sequence for request in tried], [1, 1, 1, 2])
        self.assertEqual(len({request.producer_id for request in tried}), 1)
        self.assertEqual(len(tried[0].producer_id), 32)

    async def test_tries_go_on_until_the_deadline(self) -> None:
        tries = 0

        async def refuse(request: proto.PublishRequest) -> None:
            nonlocal tries
            tries += 1
            raise Refusal(Code.UNAVAILABLE, "LEADER_CHANGED", retry=0.001)

        self.server.on_publish = refuse
        with mock.patch("random.uniform", lambda least, most: 0.01):
            # A busy machine may use up a short deadline with a few tries.
            for deadline in 0.5, 3, 15:
                tries = 0
                with self.assertRaisesRegex(Unavailable, "whether anything was stored is not known"):
                    await self.client.with_deadline(deadline).publish("q", "a")
                if tries > 6:
                    break
        self.assertGreater(tries, 6)

    async def test_a_publish_is_repeated_only_as_long_as_the_server_knows_it_again(self) -> None:
        async def refuse(request: proto.PublishRequest) -> None:
            raise Refusal(Code.UNAVAILABLE, "LEADER_CHANGED", retry=0.001)

        self.server.on_publish = refuse
        self.assertLess(_calls.PUBLISH_KNOWN, 10 * 60)
        with mock.patch.object(_calls, "PUBLISH_KNOWN", 0.1), self.assertRaises(Unavailable):
            await asyncio.wait_for(self.client.with_deadline(10 * BOUND).publish("q", "a"), BOUND)

    async def test_a_pause_leaves_time_for_another_try(self) -> None:
        lost, busy = Unavailable("lost"), ResourceExhausted("busy", retry_after=1)
        with mock.patch("random.uniform", lambda least, most: most):
            pauses = [_calls.Backoff().within(left, lost) for left in (10, 0.1, 0.01)]
            self.assertEqual(pauses, [0.1, 0.05, None])
            self.assertEqual([_calls.Backoff().within(left, busy) for left in (10, 1.1, 1)], [1.1, 1.05, None])

    async def test_calls_wait_while_too_many_are_open(self) -> None:
        go_on = asyncio.Event()

        async def wait(request: proto.PublishRequest) -> None:
            if request.request_sequence == 1:
                await go_on.wait()

        self.server.on_publish = wait
        with mock.patch.object(_calls, "OPEN_MAX", 3):
            publishing = [asyncio.create_task(self.client.publish_all("q", [str(at)])) for at in range(5)]
            await self.until(lambda: len(self.server.published) == 2)
            self.assertEqual(self.client._calls.producer._last, 3)
            go_on.set()
            await asyncio.wait_for(asyncio.gather(*publishing), BOUND)
        last = max(self.server.published, key=lambda request: request.request_sequence)
        self.assertLess(last.request_sequence - last.first_unconfirmed_sequence, 3)

    async def test_what_would_be_done_twice_is_not_repeated(self) -> None:
        tries = 0

        async def refuse(request: proto.PublishRequest) -> None:
            nonlocal tries
            tries += 1
            raise Refusal(Code.UNAVAILABLE, "STORE_FAILED", retry=0.001)

        self.server.on_publish = refuse
        # One that was made by hand has no number.
        with self.assertRaises(Unavailable):
            await self.client.call(proto.PublishRequest(queue="q", messages=[proto.Message()]))
        self.assertEqual(tries, 1)

    async def test_what_a_node_without_a_leader_refused_is_repeated(self) -> None:
        refusals = [Refusal(Code.UNAVAILABLE, "NO_LEADER", retry=0.001)]

        async def refuse(request: proto.PublishRequest) -> None:
            if refusals:
                raise refusals.pop()

        self.server.on_publish = refuse
        await self.client.call(proto.PublishRequest(queue="q", messages=[proto.Message()]))


class Leaving(Case):
    async def test_a_node_that_reaches_no_leader_is_left(self) -> None:
        async def refuse(request: proto.PublishRequest) -> None:
            raise Refusal(Code.UNAVAILABLE, "NO_LEADER", retry=0.001, leader="")

        self.server.on_publish = refuse
        other = Server()
        listening, profile = await serving(other)
        async with AsyncClient.connect(Profile(f"{self.profile.url},{profile.url}")) as client:
            await asyncio.wait_for(client.publish("q", "a"), BOUND)
        await listening.stop(None)
        self.assertEqual(len(other.published), 1)


class Telling(Case):
    async def test_a_refusal_says_that_nothing_was_stored(self) -> None:
        for code, reason, kind in (
            (Code.RESOURCE_EXHAUSTED, "QUEUE_FULL", ResourceExhausted),
            (Code.ABORTED, "STALE_RECEIPT", Aborted),
            (Code.NOT_FOUND, "QUEUE_NOT_FOUND", NotFound),
        ):

            async def refuse(request: proto.PublishRequest) -> None:
                raise Refusal(code, reason)

            self.server.on_publish = refuse
            with self.assertRaisesRegex(kind, "nothing was stored") as raised:
                await self.client.publish("q", "a")
            self.assertTrue(raised.exception.is_unprocessed)
            self.assertEqual(raised.exception.reason, reason)

    async def test_without_an_answer_it_is_not_known(self) -> None:
        async def never(request: proto.PublishRequest) -> None:
            await asyncio.Event().wait()

        self.server.on_publish = never
        with self.assertRaisesRegex(DeadlineExceeded, "not known") as raised:
            await self.client.with_deadline(0.05).publish("q", "a")
        self.assertFalse(raised.exception.is_unprocessed)

    async def test_without_a_server_nothing_was_stored(self) -> None:
        client = AsyncClient(Profile("http://127.0.0.1:1"))
        with self.assertRaisesRegex(ConnectFailed, "is the server running.*nothing was stored"):
            await client.with_deadline(0.5).publish("q", "a")
        await client.close()

    async def test_closing_ends_calls_and_refuses_later_ones(self) -> None:
        async def never(request: proto.PublishRequest) -> None:
            began.set()
            await asyncio.Event().wait()

        began = asyncio.Event()
        self.server.on_publish = never
        publishing = asyncio.create_task(self.client.publish("q", "a"))
        await began.wait()
        await self.client.close()
        with self.assertRaises(Closed):
            await publishing
        for call in (self.client.publish("q", "x"), self.client.ack("q", ["a"]), anext(self.client.subscribe("q"))):
            with self.assertRaises(Closed):
                await call
        await self.client.close()

    async def test_a_caller_that_was_cancelled_before_may_still_call(self) -> None:
        """To give something back, say, before it ends."""
        answers: list[list[BbqError]] = []

        async def caller() -> None:
            try:
                await asyncio.sleep(BOUND)
            finally:
                answers.append([*await self.client.ack("q", ["a"])])

        calling = asyncio.create_task(caller())
        await asyncio.sleep(0)
        calling.cancel()
        await asyncio.wait([calling], timeout=BOUND)
        self.assertEqual((answers, self.server.settled), ([[]], [("ack", "a")]))
