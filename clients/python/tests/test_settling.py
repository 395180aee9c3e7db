"""Settlements: the first one of a delivery counts, and leases are kept until then."""

from __future__ import annotations

import asyncio
import time

from bbq_client import DeadlineExceeded, FailedPrecondition, proto
from bbq_client.subscription import BUSY_MAX
from world import BOUND, Case, Code, Refusal, next_of


class Settling(Case):
    async def test_a_delivery_has_all_of_its_message(self) -> None:
        message = proto.Message(body=b"x", attributes={"a": "b"}, ordering_key="k", priority=3, deduplication_id="d")
        wire = proto.Delivery(message=message, attempt=2, last_attempt=True)
        self.server.outgoing.put_nowait(proto.SubscribeResponse(deliveries=[wire]))
        async with self.client.subscribe("q") as subscription:
            got = await next_of(subscription)
        self.assertEqual(
            (got.body, got.attributes, got.ordering_key, got.priority, got.deduplication_id),
            (b"x", {"a": "b"}, "k", 3, "d"),
        )
        self.assertEqual((got.attempt, got.last_attempt, got.lease_expires_at), (2, True, None))

    async def test_the_first_settlement_of_a_delivery_counts(self) -> None:
        self.server.deliver("a")
        async with self.client.subscribe("q") as subscription:
            delivery = await next_of(subscription)
            self.assertFalse(delivery.is_settled)
            await delivery.nack()
            await delivery.ack()
            await delivery.dead_letter()
            with self.assertRaises(FailedPrecondition):
                await delivery.ack_and_publish("r", "x")
            self.assertTrue(delivery.is_settled)
        self.assertEqual(self.server.settled, [("nack", "a")])

    async def test_a_settlement_without_an_answer_may_be_tried_again_but_not_turned_round(self) -> None:
        async def refuse() -> None:
            raise Refusal(Code.INTERNAL, "NOT_NOW")

        self.server.on_settle = refuse
        self.server.deliver("a")
        async with self.client.subscribe("q") as subscription:
            delivery = await next_of(subscription)
            for settling in (delivery.nack, delivery.ack):
                with self.assertRaisesRegex(Exception, "NOT_NOW"):
                    await settling()
            self.server.on_settle = None
            with self.assertRaisesRegex(Exception, "NOT_NOW"):
                await delivery.ack()
            await delivery.nack()
        self.assertEqual(self.server.settled, [("nack", "a")])

    async def test_acks_that_nobody_waits_for_share_a_call(self) -> None:
        calls: list[None] = []

        async def count() -> None:
            calls.append(None)

        self.server.on_settle = count
        self.server.deliver("a", "b", "c")
        async with self.client.subscribe("q") as subscription:
            for delivery in [await next_of(subscription) for _ in range(3)]:
                delivery.ack_later()
                self.assertTrue(delivery.is_settled)
            await self.until(lambda: len(self.server.settled) == 3)
        self.assertEqual((self.server.settled, len(calls)), ([("ack", "a"), ("ack", "b"), ("ack", "c")], 1))

    async def test_nothing_is_handed_out_before_the_ack_of_a_redelivered_message_is_answered(self) -> None:
        self.server.deliver("a", "b", attempt=2)
        async with self.client.subscribe("q") as subscription:
            (await next_of(subscription)).ack_later()
            await anext(subscription)
            self.assertEqual(self.server.settled, [("ack", "a")])

    async def test_acks_leave_while_a_slow_loop_finds_each_message_waiting(self) -> None:
        self.server.deliver(*map(chr, range(0x100, 0x164)))
        async with self.client.subscribe("q") as subscription:
            for _ in range(100):
                (await anext(subscription)).ack_later()
                # The work of a handler that never awaits.
                time.sleep(2 * BUSY_MAX)
                if self.client._settlers["q"]._gone:
                    return
        self.fail("no ack has left")

    async def test_a_failed_ack_that_nobody_waits_for_is_logged_once(self) -> None:
        async def refuse() -> None:
            raise Refusal(Code.PERMISSION_DENIED, "NOT_ALLOWED")

        self.server.on_settle = refuse
        self.server.deliver("a")
        async with self.client.subscribe("q") as subscription:
            delivery = await next_of(subscription)
            with self.assertLogs("bbq_client", "WARNING") as logs:
                delivery.ack_later()
                delivery.ack_later()
                await self.until(lambda: bool(logs.output))
        (line,) = logs.output
        self.assertRegex(line, "q: message 97 may come again: .*NOT_ALLOWED")

    async def test_ack_and_publish_is_one_transaction(self) -> None:
        self.server.deliver("a", "b")
        async with self.client.subscribe("q") as subscription:
            await (await next_of(subscription)).ack_and_publish("results", "x", b"y")
            await (await next_of(subscription)).ack_and_publish_to_topic("events", "a.b", "z")
        first, second = self.server.transacted
        self.assertEqual([(ack.queue, list(ack.receipts)) for ack in first.acks], [("q", ["a"])])
        self.assertEqual([message.body for message in first.publishes[0].messages], [b"x", b"y"])
        self.assertEqual((second.publishes[0].topic, second.publishes[0].routing_key), ("events", "a.b"))
        self.assertNotEqual(first.transaction_id, second.transaction_id)

    async def test_a_short_deadline_is_not_that_of_others(self) -> None:
        go_on = asyncio.Event()

        async def wait() -> None:
            await go_on.wait()

        self.server.on_settle = wait
        self.server.deliver("a", "b")
        hasty = self.client.with_deadline(0.05)
        async with hasty.subscribe("q") as subscription:
            first, second = await next_of(subscription), await next_of(subscription)
            with self.assertRaises(DeadlineExceeded):
                await first.ack()
            # The call goes on, with the deadline of settlements, which is nobody's own.
            patient = asyncio.ensure_future(self.client._settle("q", second.receipt, None))
            go_on.set()
            await asyncio.wait_for(patient, BOUND)
        self.assertEqual(self.server.settled, [("ack", "a"), ("ack", "b")])


class Keeping(Case):
    async def test_leases_are_extended_until_their_messages_are_settled(self) -> None:
        self.server.deliver("a", "b", lease=1)
        async with self.client.subscribe("q") as subscription:
            first = await next_of(subscription)
            # One that is in hand, and one that still waits.
            await self.until(lambda: self.server.settled.count(("extend", "b")) >= 3)
            await first.ack()
            before = self.server.settled.count(("extend", "a"))
            await self.until(lambda: self.server.settled.count(("extend", "b")) >= 6)
            self.assertEqual(self.server.settled.count(("extend", "a")), before)
            self.assertEqual((await next_of(subscription)).receipt, "b")

    async def test_a_delivery_whose_lease_is_over_is_not_handed_out(self) -> None:
        self.server.deliver("a", lease=1e-6)
        self.server.deliver("b")
        async with self.client.subscribe("q", auto_extend=False, concurrency=1) as subscription:
            self.assertEqual((await next_of(subscription)).receipt, "b")

    async def test_without_a_concurrency_no_delivery_overtakes_one_whose_lease_is_over(self) -> None:
        self.server.deliver("a", lease=1e-6)
        self.server.deliver("b")
        async with self.client.subscribe("q", auto_extend=False, concurrency=0) as subscription:
            self.assertEqual((await next_of(subscription)).receipt, "a")

    async def test_a_refused_extension_lets_no_delivery_overtake_another(self) -> None:
        self.server.expired = {"a", "b"}
        self.server.deliver("a", "b", "c", lease=1)
        async with self.client.subscribe("q", concurrency=0) as subscription:
            in_hand = await next_of(subscription)
            await self.until(lambda: in_hand.is_lost)
            self.assertEqual((await next_of(subscription)).receipt, "b")
