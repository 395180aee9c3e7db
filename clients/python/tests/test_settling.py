"""Settlement: only the first one counts, and the lease is extended until then."""

from __future__ import annotations

import asyncio
import math
import time

from bbq_client import DeadlineExceeded, FailedPrecondition, ReceiptError, proto
from bbq_client.subscription import BUSY_MAX
from fake_server import TIMEOUT, ClientTest, Code, StatusError, next_delivery


class Settling(ClientTest):
    async def test_a_delivery_exposes_every_field_of_its_message(self) -> None:
        message = proto.Message(
            body=b"x", attributes={"a": "b"}, ordering_key="k", priority=3, deduplication_id="d"
        )
        wire = proto.Delivery(message=message, attempt=2, last_attempt=True)
        self.server.outgoing.put_nowait(proto.SubscribeResponse(deliveries=[wire]))
        async with self.client.subscribe("q") as subscription:
            got = await next_delivery(subscription)
        self.assertEqual(
            (got.body, got.attributes, got.ordering_key, got.priority, got.deduplication_id),
            (b"x", {"a": "b"}, "k", 3, "d"),
        )
        self.assertEqual((got.attempt, got.last_attempt, got.lease_expires_at), (2, True, None))

    async def test_the_first_settlement_of_a_delivery_counts(self) -> None:
        self.server.deliver("a")
        async with self.client.subscribe("q") as subscription:
            delivery = await next_delivery(subscription)
            self.assertFalse(delivery.is_settled)
            await delivery.nack()
            await delivery.ack()
            await delivery.dead_letter()
            with self.assertRaises(FailedPrecondition):
                await delivery.ack_and_publish("r", "x")
            self.assertTrue(delivery.is_settled)
        self.assertEqual(self.server.settled, [("nack", "a")])

    async def test_a_failed_settlement_can_be_retried_but_not_reversed(self) -> None:
        async def reject() -> None:
            raise StatusError(Code.INTERNAL, "NOT_NOW")

        self.server.on_settle = reject
        self.server.deliver("a")
        async with self.client.subscribe("q") as subscription:
            delivery = await next_delivery(subscription)
            for settling in (delivery.nack, delivery.ack):
                with self.assertRaisesRegex(Exception, "NOT_NOW"):
                    await settling()
            self.server.on_settle = None
            with self.assertRaisesRegex(Exception, "NOT_NOW"):
                await delivery.ack()
            await delivery.nack()
        self.assertEqual(self.server.settled, [("nack", "a")])

    async def test_unawaited_acks_share_a_call(self) -> None:
        calls: list[None] = []

        async def count() -> None:
            calls.append(None)

        self.server.on_settle = count
        self.server.deliver("a", "b", "c")
        async with self.client.subscribe("q") as subscription:
            for delivery in [await next_delivery(subscription) for _ in range(3)]:
                delivery.ack_later()
                self.assertTrue(delivery.is_settled)
            await self.until(lambda: len(self.server.settled) == 3)
        self.assertEqual((self.server.settled, len(calls)), ([("ack", "a"), ("ack", "b"), ("ack", "c")], 1))

    async def test_a_snooze_is_a_nack_that_says_so(self) -> None:
        self.server.deliver("a")
        await (await next_delivery(self.client.subscribe("q"))).snooze(7)
        (nack,) = self.server.nacks
        self.assertEqual((nack.snooze, nack.delay.seconds), (True, 7))

    async def test_any_delay_and_reason_can_be_sent(self) -> None:
        subscription, month = self.client.subscribe("q"), 30 * 86_400
        for delay, sent in ((-1, 0), (86_400, 86_400), (10**400, month), (math.inf, month), (math.nan, None)):
            self.server.deliver("a")
            await (await next_delivery(subscription)).nack(delay=delay, reason="\ud83d" + "🔥" * 500)
            nack = self.server.nacks[-1]
            self.assertEqual(nack.delay.seconds if nack.HasField("delay") else None, sent)
            self.assertEqual(nack.reason, "?" + "🔥" * 255)

    async def test_the_ack_of_a_dead_letter_raises(self) -> None:
        self.server.refused["a"] = proto.ReceiptFailureReason.DEAD_LETTERED
        self.server.deliver("a")
        with self.assertRaisesRegex(ReceiptError, "DEAD_LETTERED"):
            await (await next_delivery(self.client.subscribe("q"))).ack()

    async def test_acks_are_sent_while_a_busy_loop_never_suspends(self) -> None:
        self.server.deliver(*map(chr, range(0x100, 0x164)))
        async with self.client.subscribe("q") as subscription:
            for _ in range(100):
                (await anext(subscription)).ack_later()
                # The work of a handler that never awaits.
                time.sleep(2 * BUSY_MAX)
                if self.client._stub._settlers["q"]._dequeued:
                    return
        self.fail("no ack was sent")

    async def test_a_failed_ack_later_is_logged_once(self) -> None:
        async def reject() -> None:
            raise StatusError(Code.PERMISSION_DENIED, "NOT_ALLOWED")

        self.server.on_settle = reject
        self.server.deliver("a")
        async with self.client.subscribe("q") as subscription:
            delivery = await next_delivery(subscription)
            with self.assertLogs("bbq_client", "WARNING") as logs:
                delivery.ack_later()
                delivery.ack_later()
                await self.until(lambda: bool(logs.output))
        (line,) = logs.output
        self.assertRegex(line, "q: cannot settle message 97, so it may be redelivered: .*NOT_ALLOWED")

    async def test_ack_and_publish_is_one_transaction(self) -> None:
        self.server.deliver("a", "b")
        async with self.client.subscribe("q") as subscription:
            await (await next_delivery(subscription)).ack_and_publish("results", "x", b"y")
            await (await next_delivery(subscription)).ack_and_publish_to_topic("events", "a.b", "z")
        first, second = self.server.transacted
        self.assertEqual([(ack.queue, list(ack.receipts)) for ack in first.acks], [("q", ["a"])])
        self.assertEqual([message.body for message in first.publishes[0].messages], [b"x", b"y"])
        self.assertEqual((second.publishes[0].topic, second.publishes[0].routing_key), ("events", "a.b"))
        self.assertNotEqual(first.transaction_id, second.transaction_id)

    async def test_a_short_deadline_does_not_affect_other_settlements(self) -> None:
        proceed = asyncio.Event()

        async def wait() -> None:
            await proceed.wait()

        self.server.on_settle = wait
        self.server.deliver("a", "b")
        impatient = self.client.with_deadline(0.05)
        async with impatient.subscribe("q") as subscription:
            first, second = await next_delivery(subscription), await next_delivery(subscription)
            with self.assertRaises(DeadlineExceeded):
                await first.ack()
            # The call continues, because settlements have their own long deadline.
            patient = asyncio.ensure_future(self.client._stub.settle("q", second.receipt, None))
            proceed.set()
            await asyncio.wait_for(patient, TIMEOUT)
        self.assertCountEqual(self.server.settled, [("ack", "a"), ("ack", "b")])


class LeaseExtension(ClientTest):
    async def test_leases_are_extended_until_their_messages_are_settled(self) -> None:
        self.server.deliver("a", "b", lease=1)
        async with self.client.subscribe("q") as subscription:
            first = await next_delivery(subscription)
            # "a" has been yielded and "b" is still buffered. Both are extended.
            await self.until(lambda: self.server.extensions("b") >= 2)
            await first.ack()
            await self.until(lambda: list(self.server.extends[-1].receipts) == ["b"])
            self.assertEqual((await next_delivery(subscription)).receipt, "b")
        self.assertEqual(list(self.server.extends[0].receipts), ["a", "b"])
        self.assertEqual({request.lease_duration.seconds for request in self.server.extends}, {1})

    async def test_a_lease_that_the_application_extended_is_not_shortened(self) -> None:
        self.server.deliver("a", "b", lease=1)
        await (await next_delivery(self.client.subscribe("q"))).extend(600)
        await self.until(lambda: list(self.server.extends[-1].receipts) == ["b"])

    async def test_a_buffered_lease_that_seems_over_is_extended_before_it_is_yielded(self) -> None:
        self.server.deliver("a", lease=0)
        delivery = await next_delivery(self.client.subscribe("q"))
        self.assertEqual((delivery.receipt, self.server.extensions("a") > 0), ("a", True))

    async def test_a_lost_buffered_message_is_skipped_and_its_attempt_refunded(self) -> None:
        self.server.deliver("a", "b", "c", lease=0)
        self.server.deliver("d")
        for receipt, why in (("a", "EXPIRED"), ("b", "TIMED_OUT"), ("c", "DEAD_LETTERED")):
            self.server.lose(receipt, why)
        async with self.client.subscribe("q", auto_extend=False) as subscription:
            self.assertEqual((await next_delivery(subscription)).receipt, "d")
        self.assertEqual(sorted(self.server.settled), [("nack", "a"), ("nack", "b")])
        self.assertTrue(all(nack.unstarted for nack in self.server.nacks))

    async def test_a_refused_extension_marks_the_delivery_as_lost(self) -> None:
        self.server.deliver("a")
        subscription = self.client.subscribe("q")
        held = await next_delivery(subscription)
        self.server.refused["a"] = proto.ReceiptFailureReason.TIMED_OUT
        subscription._leases.extend_by(0)
        await self.until(lambda: held.is_lost)
