"""A client that is not closed is flushed when its event loop ends, and reports what it could not confirm."""

from __future__ import annotations

import asyncio
import io
import threading
from collections.abc import Coroutine
from contextlib import redirect_stderr
from typing import Any
from unittest import mock

from bbq_client import AsyncClient, AsyncDelivery, proto
from fake_server import TIMEOUT, ClientTest, Code, StatusError, next_delivery


class Unclosed(ClientTest):
    async def run_program(self, main: Coroutine[Any, Any, object], timeout: float = TIMEOUT) -> str:
        """Runs `main` on a loop of its own. Returns what it wrote to standard error."""
        with mock.patch("bbq_client._exit.FLUSH_TIMEOUT", timeout), redirect_stderr(io.StringIO()) as errors:
            await asyncio.to_thread(asyncio.run, main)
        return errors.getvalue()

    async def test_a_call_in_flight_is_repeated_unchanged_before_the_other_messages(self) -> None:
        requests: list[proto.PublishRequest] = []

        async def hang_once(request: proto.PublishRequest) -> None:
            requests.append(request)
            if len(requests) == 1:
                await asyncio.Event().wait()

        async def main() -> None:
            publisher = AsyncClient(self.profile).publisher("q", call_messages_max=2)
            confirmations = [await publisher.publish(body) for body in "abc"]
            # As when a task that waits for it is cancelled.
            confirmations[2].cancel()
            await self.until(lambda: bool(requests))

        self.server.on_publish = hang_once
        self.assertEqual(await self.run_program(main()), "")
        self.assertEqual(requests[1], requests[0])
        self.assertEqual([message.body for message in requests[-1].messages], [b"c"])

    async def test_what_the_server_does_not_confirm_is_counted(self) -> None:
        async def main() -> None:
            client = AsyncClient(self.profile)
            (await next_delivery(client.subscribe("jobs"))).ack_later()
            publisher = client.publisher("q", call_messages_max=2)
            for body in "abcde":
                await publisher.publish(body)

        async def hang(*request: object) -> None:
            await asyncio.Event().wait()

        self.server.on_publish = self.server.on_settle = hang
        self.server.deliver("a")
        errors = await self.run_program(main(), 0.1)
        self.assertIn("bbq_client: q: 5 published messages were not confirmed", errors)
        self.assertIn("bbq_client: jobs: 1 acks or nacks were not confirmed", errors)

    async def test_closing_reports_failures_that_no_flush_has_raised(self) -> None:
        async def reject(request: proto.PublishRequest) -> None:
            raise StatusError(Code.NOT_FOUND, "QUEUE_NOT_FOUND")

        self.server.on_publish = reject
        await asyncio.wait([await self.client.publisher("q").publish("x")])
        with self.assertLogs("bbq_client", "WARNING") as logs:
            await self.client.close()
        self.assertRegex(logs.output[0], "q: 1 published messages were not confirmed.*QUEUE_NOT_FOUND")

    async def test_a_client_and_its_publisher_move_to_the_next_loop(self) -> None:
        publisher = AsyncClient(self.profile).publisher("q")
        for body in "ab":
            self.assertEqual(await self.run_program(publisher.publish(body)), "")
        self.assertEqual([call.messages[0].body for call in self.server.published], [b"a", b"b"])

    async def test_an_ack_that_the_end_of_the_loop_cancels_is_repeated_before_the_session_ends(self) -> None:
        calls, tasks = list[None](), []

        async def hang_once() -> None:
            calls.append(None)
            if len(calls) == 1:
                await asyncio.Event().wait()

        async def main() -> None:
            tasks.append(asyncio.create_task(AsyncClient(self.profile).work("q", lambda job: None)))
            await self.until(lambda: bool(calls))

        self.server.on_settle = hang_once
        self.server.deliver("a")
        with mock.patch.multiple("bbq_client.subscription", FLUSH_TIMEOUT=TIMEOUT, CLOSE_TIMEOUT=TIMEOUT):
            await self.run_program(main())
        self.assertEqual(self.server.settled_at_leave, [("ack", "a")])

    async def test_the_end_of_the_loop_does_not_settle_the_messages_of_running_handlers(self) -> None:
        started, tasks = threading.Semaphore(0), []

        async def handler(job: AsyncDelivery) -> None:
            started.release()
            await asyncio.Event().wait()

        async def main() -> None:
            tasks.append(asyncio.create_task(AsyncClient(self.profile).work("q", handler)))
            for _ in range(8):
                await self.until(lambda: started.acquire(blocking=False))

        self.server.deliver(*"abcdefgh")
        await self.run_program(main())
        self.assertEqual(self.server.settled, [])
