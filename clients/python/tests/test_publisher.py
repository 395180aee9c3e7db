"""Publishers: what one bad message costs, and what closing leaves behind."""

from __future__ import annotations

import asyncio
from unittest import mock

from bbq_client import (
    BbqError,
    Closed,
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    Message,
    ResourceExhausted,
)
from bbq_client import client, proto
from bbq_client.message import to_wire
from world import BOUND, Case, Code, Refusal


class Splitting(Case):
    async def test_one_bad_message_fails_alone(self) -> None:
        for code, reason, raised in (
            (Code.INVALID_ARGUMENT, "DELAY_NOT_SUPPORTED", InvalidArgument),
            (Code.FAILED_PRECONDITION, "PRIORITY_NOT_SUPPORTED", FailedPrecondition),
            (Code.FAILED_PRECONDITION, "ORDERING_KEY_NOT_SUPPORTED", FailedPrecondition),
            (Code.FAILED_PRECONDITION, "DEDUPLICATION_DISABLED", FailedPrecondition),
            (Code.RESOURCE_EXHAUSTED, "LIMIT_EXCEEDED", ResourceExhausted),
            (Code.RESOURCE_EXHAUSTED, "REQUEST_TOO_LARGE", ResourceExhausted),
            (Code.RESOURCE_EXHAUSTED, "TOO_MANY_DELAYED_MESSAGES", ResourceExhausted),
            (Code.RESOURCE_EXHAUSTED, "TOO_MANY_DEDUPLICATION_IDS", ResourceExhausted),
        ):
            with self.subTest(reason):

                async def refuse(request: proto.PublishRequest) -> None:
                    if any(message.body == b"bad" for message in request.messages):
                        raise Refusal(code, reason)

                self.server.on_publish, self.server.published = refuse, []
                publisher = self.client.publisher("q")
                bodies = ["bad" if at == 37 else str(at) for at in range(100)]
                futures = [await publisher.publish(body) for body in bodies]
                with self.assertRaises(raised):
                    await publisher.close()
                outcomes = [type(future.exception()) for future in futures]
                self.assertEqual(outcomes.count(raised), 1)
                self.assertIs(outcomes[37], raised)
                stored = [message.body.decode() for call in self.server.published for message in call.messages]
                self.assertEqual(stored, bodies[:37] + bodies[38:])

    async def test_what_is_no_fault_of_one_message_is_not_split(self) -> None:
        calls = 0

        async def refuse(request: proto.PublishRequest) -> None:
            nonlocal calls
            calls += 1
            raise Refusal(Code.RESOURCE_EXHAUSTED, "QUEUE_FULL")

        self.server.on_publish = refuse
        publisher = self.client.publisher("q")
        for _ in range(100):
            await publisher.publish("x")
        with self.assertRaises(ResourceExhausted):
            await publisher.flush()
        self.assertEqual(calls, 1)

    async def test_a_call_counts_all_that_is_encoded(self) -> None:
        message = Message(b"", attributes={f"{at}ж" * 20: "v" * 1000 for at in range(40)}, ordering_key="k" * 200)
        encoded = to_wire(message).ByteSize() + 8
        publisher = self.client.publisher("q", call_bytes_max=encoded * 3)
        for _ in range(20):
            await publisher.publish(message)
        await publisher.close()
        self.assertLessEqual(max(len(call.messages) for call in self.server.published), 3)

    async def test_what_cannot_be_encoded_is_refused_here_and_harms_nobody(self) -> None:
        publisher = self.client.publisher("q")
        good = await publisher.publish("good")
        for bad in (Message(b"", priority=-1), Message("text"), Message(b"", attributes={"a": "\ud800"})):  # type: ignore[arg-type]
            with self.assertRaises(InvalidArgument):
                await (await publisher.publish(bad))
            with self.assertRaises(InvalidArgument):
                await self.client.publish("q", bad)
        await good


class Several(Case):
    async def test_several_calls_may_be_in_flight(self) -> None:
        began: list[bytes] = []
        go_on = {body: asyncio.Event() for body in (b"a", b"b", b"c")}

        async def wait(request: proto.PublishRequest) -> None:
            began.append(request.messages[0].body)
            await go_on[request.messages[0].body].wait()

        self.server.on_publish = wait
        publisher = self.client.publisher("q", call_messages_max=1, calls_in_flight=2)
        a = await publisher.publish("a")
        flushing = asyncio.create_task(publisher.flush())
        await asyncio.sleep(0)
        b, c = [await publisher.publish(body) for body in ("b", "c")]
        await self.until(lambda: len(began) == 2)
        # The later ones are answered first: that is no flush of the first one.
        go_on[b"b"].set()
        await self.until(lambda: len(began) == 3)
        go_on[b"c"].set()
        await asyncio.wait_for(asyncio.gather(b, c), BOUND)
        for _ in range(10):
            await asyncio.sleep(0)
        self.assertFalse(flushing.done())
        self.assertFalse(a.done())
        go_on[b"a"].set()
        await asyncio.wait_for(flushing, BOUND)
        self.assertEqual((began, a.done()), ([b"a", b"b", b"c"], True))


class Singles(Case):
    async def test_single_messages_that_are_published_at_once_share_calls(self) -> None:
        await asyncio.gather(*(self.client.publish("q", str(at)) for at in range(1000)))
        self.assertEqual(sum(len(call.messages) for call in self.server.published), 1000)
        self.assertLess(len(self.server.published), 10)
        self.assertEqual(self.client._singles, {}, "nothing is left of them")

    async def test_those_that_fit_are_stored_though_others_do_not(self) -> None:
        room = 10

        async def refuse(request: proto.PublishRequest) -> None:
            nonlocal room
            if len(request.messages) > room:
                raise Refusal(Code.RESOURCE_EXHAUSTED, "QUEUE_FULL")
            room -= len(request.messages)

        self.server.on_publish = refuse
        publishing = (self.client.publish("q", str(at)) for at in range(100))
        outcomes = await asyncio.gather(*publishing, return_exceptions=True)
        self.assertEqual(outcomes.count(1), 10)
        self.assertEqual(sum(isinstance(outcome, ResourceExhausted) for outcome in outcomes), 90)

    async def test_one_whose_caller_has_left_is_not_sent_any_more(self) -> None:
        go_on = asyncio.Event()

        async def wait(request: proto.PublishRequest) -> None:
            await go_on.wait()

        self.server.on_publish = wait
        publishing = []
        # All calls that may be made at once, and one message more.
        for at in range(client.CALLS_MAX + 1):
            publishing.append(asyncio.create_task(self.client.publish("q", str(at))))
            await asyncio.sleep(0.01)
        publishing[-1].cancel()
        await asyncio.wait([publishing[-1]])
        go_on.set()
        await asyncio.gather(*publishing[:-1])
        bodies = {message.body for call in self.server.published for message in call.messages}
        self.assertEqual(bodies, {str(at).encode() for at in range(client.CALLS_MAX)})


class OwnTimes(Case):
    """Messages that share a call fail one by one."""

    async def publish_both(self, refusal: Refusal, unprocessed: bool) -> list[proto.PublishRequest]:
        """Publishes `short` and `long` in one call, which is refused until the time of `short` is over; returns all tries of it."""
        # A busy machine may need more than the first of these times to get there.
        for seconds in (0.1, 1, 10):
            tried: list[proto.PublishRequest] = []
            back = asyncio.Event()

            async def refuse(request: proto.PublishRequest) -> None:
                tried.append(request)
                if not back.is_set():
                    raise refusal

            self.server.on_publish = refuse
            with mock.patch("random.uniform", lambda least, most: 2 * seconds):
                short = asyncio.create_task(self.client.with_deadline(seconds).publish("q", "short"))
                long = asyncio.create_task(self.client.with_deadline(BOUND).publish("q", "long"))
                with self.assertRaises(BbqError) as raised:
                    await short
                self.assertFalse(long.done())
                back.set()
                await long
            if len(tried[0].messages) == 2 and raised.exception.is_unprocessed == unprocessed:
                break
        self.assertIn("nothing was stored" if unprocessed else "not known", str(raised.exception))
        self.assertEqual([message.body for message in tried[0].messages], [b"short", b"long"])
        self.assertEqual(len({request.request_sequence for request in tried}), 1)
        return tried

    async def test_what_may_be_stored_goes_again_as_it_was(self) -> None:
        tried = await self.publish_both(Refusal(Code.UNAVAILABLE, "LEADER_CHANGED", retry=0.001), unprocessed=False)
        self.assertEqual(tried[-1], tried[0])

    async def test_what_was_not_stored_goes_again_without_the_late_one(self) -> None:
        refusal = Refusal(Code.RESOURCE_EXHAUSTED, "TOO_MANY_CALLS", retry=0.001)
        tried = await self.publish_both(refusal, unprocessed=True)
        self.assertEqual([message.body for message in tried[-1].messages], [b"long"])

    async def test_one_that_waits_for_earlier_calls_has_its_own_time_too(self) -> None:
        go_on = asyncio.Event()

        async def wait(request: proto.PublishRequest) -> None:
            await go_on.wait()

        self.server.on_publish = wait
        earlier = []
        for at in range(client.CALLS_MAX):
            earlier.append(asyncio.create_task(self.client.publish("q", str(at))))
            await self.until(lambda: self.client._calls.producer._last == len(earlier))
        with self.assertRaisesRegex(DeadlineExceeded, "nothing was stored"):
            await self.client.with_deadline(0.05).publish("q", "late")
        go_on.set()
        await asyncio.gather(*earlier)
        bodies = [message.body for call in self.server.published for message in call.messages]
        self.assertNotIn(b"late", bodies)


class Closing(Case):
    def wait_for_publishers(self, seconds: float) -> None:
        """How long closing a client waits for what publishers took, in this test."""
        self.addCleanup(setattr, client, "CLOSE_PUBLISHERS", client.CLOSE_PUBLISHERS)
        client.CLOSE_PUBLISHERS = seconds

    async def test_closing_the_client_sends_what_publishers_took(self) -> None:
        self.wait_for_publishers(BOUND)
        publisher = self.client.publisher("q", call_messages_max=10)
        futures = [await publisher.publish(str(at)) for at in range(1000)]
        await self.client.close()
        self.assertEqual(sum(len(call.messages) for call in self.server.published), 1000)
        self.assertTrue(all(future.done() and not future.exception() for future in futures))
        with self.assertRaises(Closed):
            await publisher.publish("late")

    async def test_closing_waits_no_longer_than_its_bound(self) -> None:
        async def never(request: proto.PublishRequest) -> None:
            await asyncio.Event().wait()

        self.server.on_publish = never
        publisher = self.client.publisher("q", call_messages_max=1)
        futures = [await publisher.publish(str(at)) for at in range(3)]
        self.wait_for_publishers(0.1)
        with self.assertRaises(Closed):
            await asyncio.wait_for(self.client.close(), BOUND)
        self.assertEqual([type(future.exception()) for future in futures], [Closed] * 3)

    async def test_a_publisher_that_is_closed_takes_no_more(self) -> None:
        async with self.client.publisher("q", unconfirmed_max=1) as publisher:
            await publisher.publish("x")
            waiting = asyncio.create_task(publisher.publish("x"))
            await asyncio.sleep(0)
        with self.assertRaises(Closed):
            await waiting
        self.assertEqual(len(self.server.published), 1)
