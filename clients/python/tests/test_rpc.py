"""Which calls are retried, for how long, and what their errors say."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from unittest import IsolatedAsyncioTestCase, mock

from bbq_client import (
    Aborted,
    AsyncClient,
    BbqError,
    Closed,
    Internal,
    NotFound,
    Profile,
    ResourceExhausted,
    Unavailable,
    proto,
)
from bbq_client import _rpc
from fake_server import TIMEOUT, ClientTest, Code, StatusError, FakeServer, start_server


class Retries(ClientTest):
    async def test_a_retried_publish_keeps_its_sequence_number(self) -> None:
        requests: list[proto.PublishRequest] = []

        async def fail_twice(request: proto.PublishRequest) -> None:
            requests.append(request)
            if len(requests) <= 2:
                raise StatusError(Code.UNAVAILABLE, "STORE_FAILED", retry=0.001)

        self.server.on_publish = fail_twice
        await self.client.publish("q", "a")
        await self.client.publish("q", "b")
        self.assertEqual([request.request_sequence for request in requests], [1, 1, 1, 2])
        self.assertEqual([request.first_unconfirmed_sequence for request in requests], [1, 1, 1, 2])
        self.assertEqual(len({request.producer_id for request in requests}), 1)
        self.assertEqual(len(requests[0].producer_id), 32)

    async def test_retries_continue_until_the_deadline(self) -> None:
        attempts = 0

        async def reject(request: proto.PublishRequest) -> None:
            nonlocal attempts
            attempts += 1
            raise StatusError(Code.UNAVAILABLE, "LEADER_CHANGED", retry=0.001)

        self.server.on_publish = reject
        with mock.patch("random.uniform", lambda least, most: 0.01):
            # On a busy machine, a few attempts can use up a short deadline.
            for deadline in 0.5, 3, 15:
                attempts = 0
                with self.assertRaisesRegex(Unavailable, "it is not known whether anything was stored"):
                    await self.client.with_deadline(deadline).publish("q", "a")
                if attempts > 6:
                    break
        self.assertGreater(attempts, 6)

    async def test_a_publish_is_retried_only_within_the_deduplication_window(self) -> None:
        async def reject(request: proto.PublishRequest) -> None:
            raise StatusError(Code.UNAVAILABLE, "LEADER_CHANGED", retry=0.001)

        self.server.on_publish = reject
        self.assertLess(_rpc.PUBLISH_RETRY_WINDOW, 10 * 60)
        with mock.patch.object(_rpc, "PUBLISH_RETRY_WINDOW", 0.1), self.assertRaises(Unavailable):
            await asyncio.wait_for(self.client.with_deadline(10 * TIMEOUT).publish("q", "a"), TIMEOUT)

    async def test_backoff_leaves_time_for_another_attempt(self) -> None:
        lost, busy = Unavailable("lost"), ResourceExhausted("busy", retry_after=1)
        with mock.patch("random.uniform", lambda least, most: most):
            pauses = [_rpc.Backoff().delay_within(left, lost) for left in (10, 0.1, 0.01)]
            self.assertEqual(pauses, [0.1, 0.05, None])
            self.assertEqual(
                [_rpc.Backoff().delay_within(left, busy) for left in (10, 1.1, 1)], [1.1, 1.05, None]
            )

    async def test_publishes_wait_while_too_many_are_unconfirmed(self) -> None:
        proceed = asyncio.Event()

        async def wait(request: proto.PublishRequest) -> None:
            if request.request_sequence == 1:
                await proceed.wait()

        self.server.on_publish = wait
        with mock.patch.object(_rpc, "UNCONFIRMED_MAX", 3):
            publishing = [
                asyncio.create_task(self.client.publish_all("q", [str(index)])) for index in range(5)
            ]
            await self.until(lambda: len(self.server.published) == 2)
            self.assertEqual(self.client._rpc._producers[""]._last, 3)
            proceed.set()
            await asyncio.wait_for(asyncio.gather(*publishing), TIMEOUT)
        last = max(self.server.published, key=lambda request: request.request_sequence)
        self.assertLess(last.request_sequence - last.first_unconfirmed_sequence, 3)

    async def test_a_call_that_is_not_idempotent_is_not_retried(self) -> None:
        attempts = 0

        async def reject(request: proto.PublishRequest) -> None:
            nonlocal attempts
            attempts += 1
            raise StatusError(Code.UNAVAILABLE, "STORE_FAILED", retry=0.001)

        self.server.on_publish = reject
        # A raw request has no sequence number, so the server cannot deduplicate it.
        with self.assertRaises(Unavailable):
            await self.client.call(proto.PublishRequest(queue="q", messages=[proto.Message()]))
        self.assertEqual(attempts, 1)

    async def test_a_call_rejected_for_lack_of_a_leader_is_retried(self) -> None:
        errors = [StatusError(Code.UNAVAILABLE, "NO_LEADER", retry=0.001)]

        async def reject(request: proto.PublishRequest) -> None:
            if errors:
                raise errors.pop()

        self.server.on_publish = reject
        await self.client.call(proto.PublishRequest(queue="q", messages=[proto.Message()]))


class Failover(ClientTest):
    async def test_the_client_fails_over_from_a_node_without_a_leader(self) -> None:
        async def reject(request: proto.PublishRequest) -> None:
            raise StatusError(Code.UNAVAILABLE, "NO_LEADER", retry=0.001, leader="")

        self.server.on_publish = reject
        other = FakeServer()
        listening, profile = await start_server(other)
        async with AsyncClient.connect(Profile(f"{self.profile.url},{profile.url}")) as client:
            await asyncio.wait_for(client.publish("q", "a"), TIMEOUT)
        await listening.stop(None)
        self.assertEqual(len(other.published), 1)


class Outcomes(ClientTest):
    async def test_a_rejection_says_that_nothing_was_stored(self) -> None:
        for code, reason, kind in (
            (Code.RESOURCE_EXHAUSTED, "QUEUE_FULL", ResourceExhausted),
            (Code.ABORTED, "STALE_RECEIPT", Aborted),
            (Code.NOT_FOUND, "QUEUE_NOT_FOUND", NotFound),
        ):

            async def reject(request: proto.PublishRequest) -> None:
                raise StatusError(code, reason)

            self.server.on_publish = reject
            with self.assertRaisesRegex(kind, "nothing was stored") as raised:
                await self.client.publish("q", "a")
            self.assertTrue(raised.exception.is_unprocessed)
            self.assertEqual(raised.exception.reason, reason)

    async def test_closing_ends_calls_and_rejects_later_ones(self) -> None:
        async def never(request: proto.PublishRequest) -> None:
            started.set()
            await asyncio.Event().wait()

        started = asyncio.Event()
        self.server.on_publish = never
        publishing = asyncio.create_task(self.client.publish("q", "a"))
        await started.wait()
        with mock.patch("bbq_client.client.PUBLISHER_FLUSH_TIMEOUT", 0.05):
            await self.client.close()
        with self.assertRaises(Closed):
            await publishing
        for call in (self.client.publish("q", "x"), self.client.ack("q", ["a"])):
            with self.assertRaises(Closed):
                await call
        with self.assertRaises(Closed):
            self.client.subscribe("q")
        await self.client.close()

    async def test_a_cancelled_task_can_still_make_calls(self) -> None:
        """For example, to settle a message during cleanup."""
        results: list[list[BbqError]] = []

        async def caller() -> None:
            try:
                await asyncio.sleep(TIMEOUT)
            finally:
                results.append([*await self.client.ack("q", ["a"])])

        calling = asyncio.create_task(caller())
        await asyncio.sleep(0)
        calling.cancel()
        await asyncio.wait([calling], timeout=TIMEOUT)
        self.assertEqual((results, self.server.settled), ([[]], [("ack", "a")]))


DATA, HEADERS, RST_STREAM, SETTINGS = 0, 1, 3, 4
ACK, END_STREAM, END_HEADERS = 1, 1, 4
INTERNAL_ERROR, CANCEL = 2, 8
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# In HPACK, after `:status: 200`.
INTERNAL_STATUS = b"\x88\0\x0ccontent-type\x10application/grpc\0\x0bgrpc-status\x0213"


def frame(kind: int, flags: int, stream: bytes, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream + payload


class Resets(IsolatedAsyncioTestCase):
    """A proxy resets its streams when it loses the server."""

    async def test_a_reset_is_a_lost_connection_but_an_internal_status_fails_a_publish(self) -> None:
        resets, calls = [INTERNAL_ERROR, CANCEL], []

        # grpcio's server cannot reset a stream with a chosen code.
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with (
                closing(writer),
                suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError),
            ):
                await reader.readexactly(len(PREFACE))
                writer.write(frame(SETTINGS, 0, bytes(4)) + frame(SETTINGS, ACK, bytes(4)))
                while head := await reader.readexactly(9):
                    payload = await reader.readexactly(int.from_bytes(head[:3]))
                    if head[3] != DATA or not payload:
                        continue
                    calls.append(proto.PublishRequest.FromString(payload[5:]).request_sequence)
                    if resets:
                        writer.write(frame(RST_STREAM, 0, head[5:], resets.pop(0).to_bytes(4)))
                    else:
                        writer.write(frame(HEADERS, END_STREAM | END_HEADERS, head[5:], INTERNAL_STATUS))

        with closing(await asyncio.start_server(answer, "127.0.0.1", 0)) as server:
            client = await AsyncClient.connect(
                Profile(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
            )
            self.addAsyncCleanup(client.close)
            with self.assertRaises(Internal):
                await client.publish("q", "a")
        self.assertEqual(calls, [1, 1, 1])
