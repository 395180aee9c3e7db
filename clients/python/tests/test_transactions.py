"""Transactions share calls, and each keeps its own outcome."""

from __future__ import annotations

import asyncio

from bbq_client import Aborted, Internal, proto
from bbq_client._stub import SHARED_BYTES_MAX
from fake_server import ClientTest, Code, StatusError, next_delivery


class Sharing(ClientTest):
    async def begin(self, *results: str) -> list[asyncio.Task[None]]:
        """Starts one `ack_and_publish` per result. A result's first letter is the receipt."""
        self.server.deliver(*(result[0] for result in results))
        subscription = self.client.subscribe("q")
        jobs = [await next_delivery(subscription) for _ in results]
        return [
            asyncio.create_task(job.ack_and_publish("r", result))
            for job, result in zip(jobs, results, strict=True)
        ]

    async def outcomes(self, *results: str) -> list[type | None]:
        ended = await asyncio.gather(*await self.begin(*results), return_exceptions=True)
        return [None if error is None else type(error) for error in ended]

    def calls(self) -> list[str]:
        return sorted("".join(request.acks[0].receipts) for request in self.server.transacted)

    def fail_first(self, *errors: StatusError) -> None:
        left = list(errors)

        async def reject(request: proto.TransactRequest) -> None:
            if left:
                raise left.pop(0)

        self.server.on_transact = reject

    async def test_small_transactions_share_a_call_in_their_order(self) -> None:
        self.assertEqual(await self.outcomes("a", "b" * SHARED_BYTES_MAX, "c"), [None] * 3)
        self.assertEqual(self.calls(), ["ac", "b"])
        self.assertIn(
            [b"a", b"c"],
            [[one.messages[0].body for one in request.publishes] for request in self.server.transacted],
        )

    async def test_a_stale_receipt_fails_only_its_own_transaction(self) -> None:
        async def reject(request: proto.TransactRequest) -> None:
            if "b" in request.acks[0].receipts:
                raise StatusError(Code.ABORTED, "STALE_RECEIPT")

        self.server.on_transact = reject
        self.assertEqual(await self.outcomes("a", "b", "c"), [None, Aborted, None])
        self.assertEqual(self.calls(), ["a", "abc", "b", "c"])

    async def test_transactions_retry_separately_when_the_queue_is_full(self) -> None:
        self.fail_first(
            StatusError(Code.UNAVAILABLE), StatusError(Code.RESOURCE_EXHAUSTED, "QUEUE_FULL", retry=0.001)
        )
        self.assertEqual(await self.outcomes("a", "b"), [None, None])
        self.assertEqual(self.calls(), ["a", "ab", "ab", "b"])

    async def test_a_call_with_an_unknown_outcome_is_retried_unchanged(self) -> None:
        self.fail_first(
            StatusError(Code.UNAVAILABLE), StatusError(Code.RESOURCE_EXHAUSTED, "TOO_MANY_CALLS", retry=0.001)
        )
        self.assertEqual(await self.outcomes("a", "b"), [None, None])
        self.assertEqual(self.server.transacted, self.server.transacted[:1] * 3)

    async def test_an_unknown_outcome_is_reported_to_every_member(self) -> None:
        self.fail_first(StatusError(Code.INTERNAL))
        self.assertEqual(await self.outcomes("a", "b"), [Internal, Internal])

    async def test_a_cancelled_transaction_does_not_cancel_the_others(self) -> None:
        first, second = await self.begin("a", "b")

        async def cancel(request: proto.TransactRequest) -> None:
            first.cancel()

        self.server.on_transact = cancel
        await second
        self.assertEqual((first.cancelled(), self.calls()), (True, ["ab"]))
