"""Which calls are repeated, and where they go."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from unittest import mock

from bbq_client import AsyncClient, CertificateError, ConnectFailed, Profile, Unavailable, proto
from bbq_client._channel import Channel
from servers import ServerTest


class Calls(ServerTest):
    async def test_a_goaway_costs_no_pause_and_fails_no_call(self) -> None:
        proxy = await self.start_proxy()
        proxy.calls_per_connection = 2
        client = await self.connect(proxy.profile)
        with mock.patch.object(Channel, "sleep", autospec=True) as sleep:
            for _ in range(3):
                # Receive is not idempotent. One is answered after the GOAWAY, and at least one is refused.
                await asyncio.gather(*(client.receive(self.queue) for _ in range(3)))
                await client.publish(self.queue, "x")
        self.assertEqual({call.args[1] for call in sleep.call_args_list}, {0})
        self.assertEqual((len(proxy.calls), proxy.connections), (12, 6))

    async def test_after_an_error_page_a_publish_or_transaction_is_repeated_and_stored_once(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        proxy.error_pages = [502, 404, 500]
        self.assertEqual(await client.publish(self.queue, "x"), 1)
        proxy.error_pages = [502]
        publish = proto.PublishRequest(queue=self.queue, messages=[proto.Message(body=b"y")])
        await client.call(proto.TransactRequest(publishes=[publish]))
        self.assertEqual((len(proxy.calls), len(await self.stored(self.queue))), (6, 2))

    async def test_a_call_that_is_not_idempotent_is_sent_once(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        proxy.error_pages = [502]
        with self.assertRaisesRegex(Unavailable, "HTTP status 502.*not known") as raised:
            await client.receive(self.queue)
        self.assertEqual((len(proxy.calls), raised.exception.is_unprocessed), (1, False))

    async def test_a_transport_failure_moves_the_client_to_the_next_address(self) -> None:
        first, second = await self.start_proxy(), await self.start_proxy()
        client = await self.connect(Profile(f"http://127.0.0.1:1,{first.profile.url},{second.profile.url}"))
        first.error_pages = [503]
        await client.publish(self.queue, "x")
        self.assertEqual((len(first.calls), len(second.calls)), (1, 1))

    async def test_a_namespace_is_in_the_header_and_has_its_own_producer(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        await self.client.ensure_queue(f"shop/{self.queue}")
        for queue in (f"shop/{self.queue}", self.queue):
            await client.publish(queue, "x")
        self.assertEqual([headers.get("bbq-namespace") for headers, _ in proxy.calls], ["shop", None])
        self.assertEqual(len({request.producer_id for _, request in proxy.calls}), 2)

    async def test_a_failure_to_connect_names_the_remedy(self) -> None:
        with self.assertRaisesRegex(ConnectFailed, "connection refused.*bbq serve"):
            await AsyncClient.connect(Profile("https://localhost:1"), wait=0)
        with self.assertRaisesRegex(CertificateError, "BBQ_CA_FILE"):
            await AsyncClient.connect(replace(self.profile, ca=None))

    async def test_the_token_is_not_logged(self) -> None:
        with self.assertNoLogs(level=logging.DEBUG):
            await (await self.connect(self.profile)).publish(self.queue, "x")

    async def test_an_existing_schedule_gets_only_the_given_settings(self) -> None:
        name = self.queue
        await self.client.ensure_schedule(name, cron="0 3 * * *", queue=name, time_zone="Europe/Berlin")
        spec = (await self.client.ensure_schedule(name, cron="0 4 * * *", queue=name, missed="skip")).spec
        self.assertEqual(
            (spec.cron, spec.time_zone, spec.missed), ("0 4 * * *", "Europe/Berlin", proto.MISSED_POLICY_SKIP)
        )

    async def test_failures_can_be_listed_retried_and_deleted(self) -> None:
        await self.client.publish_all(self.queue, ["a", "b", "c"])
        jobs = await self.client.receive(self.queue, max_messages=3)
        for job, reason in zip(jobs, ["timeout", "timeout", "refused"], strict=True):
            await job.nack(delay=600, reason=reason)
        self.assertEqual([group.retrying for group in await self.client.list_failures(self.queue)], [2, 1])
        self.assertEqual(await self.client.retry_failures(self.queue, search="timeout"), 2)
        self.assertEqual(await self.client.delete_failures(self.queue, search="refused"), 1)
