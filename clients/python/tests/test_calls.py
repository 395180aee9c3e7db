"""Which calls are repeated, and where they go."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest import mock

from bbq_client import (
    AsyncClient,
    CertificateError,
    ConnectFailed,
    DeadlineExceeded,
    Message,
    Profile,
    RateLimit,
    Unavailable,
    proto,
)
from bbq_client._channel import Channel
from bbq_client._status import transport_failure
from bbq_client.message import duration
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
        self.assertEqual((await client.publish(self.queue, "x")).sequence, 1)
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

    async def test_the_attempts_of_admin_calls_and_cancellations_are_numbered(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        await client.publish(self.queue, Message("x", id="job"))
        proxy.error_pages = [502]
        await client.cancel_message(self.queue, "job")
        proxy.error_pages = [502]
        await client.call(proto.CreateTopicRequest(name=self.queue))
        headers = [headers.get("bbq-attempt", "") for headers, _ in proxy.calls]
        cancel, create = headers[1].removesuffix(".1"), headers[3].removesuffix(".1")
        self.assertEqual(headers, ["", f"{cancel}.1", f"{cancel}.2", f"{create}.1", f"{create}.2"])
        self.assertNotEqual(cancel, create)

    async def test_a_transport_failure_moves_the_client_to_the_next_address(self) -> None:
        first, second = await self.start_proxy(), await self.start_proxy()
        client = await self.connect(Profile(f"http://127.0.0.1:1,{first.profile.url},{second.profile.url}"))
        first.error_pages = [503]
        await client.publish(self.queue, "x")
        self.assertEqual((len(first.calls), len(second.calls)), (1, 1))

    async def test_allow_plaintext_reaches_any_host_by_its_name_without_credentials(self) -> None:
        proxy = await self.start_proxy()
        # 0.0.0.0 does not count as loopback, but the kernel connects it to 127.0.0.1.
        authority = f"0.0.0.0:{proxy.profile.port}"
        client = await self.connect(Profile(f"http://{authority}", ca="missing.pem", allow_plaintext=True))
        await client.publish(self.queue, "x")
        headers, _ = proxy.calls[0]
        self.assertEqual((headers[":scheme"], headers[":authority"]), ("http", authority))
        self.assertNotIn("authorization", headers)

    async def test_a_timeout_after_no_leader_is_reported_as_no_leader(self) -> None:
        errors = [Unavailable("no leader", reason="NO_LEADER", retry_after=0, unprocessed=True)]
        timed_out = asyncio.Event()

        async def answer() -> None:
            if errors:
                raise errors.pop()
            await timed_out.wait()
            raise DeadlineExceeded("no response before the deadline")

        with mock.patch("bbq_client._rpc.Attempt", return_value=mock.Mock(single=answer)):
            # They share a call, which outlasts the first.
            clients = self.client.with_deadline(1), self.client
            for publishing in [asyncio.create_task(each.publish(self.queue, "x")) for each in clients]:
                with self.assertRaisesRegex(Unavailable, "^no leader; it is not known") as raised:
                    await publishing
                error = raised.exception
                self.assertEqual((error.reason, error.is_unprocessed), ("NO_LEADER", False))
                timed_out.set()

    async def test_a_timeout_names_the_error_of_the_previous_attempt(self) -> None:
        errors: list[Exception] = []

        async def answer() -> None:
            raise errors.pop()

        with mock.patch("bbq_client._rpc.Attempt", return_value=mock.Mock(single=answer)):
            for call in (self.client.ensure_queue, lambda queue: self.client.publish(queue, "x")):
                errors += [DeadlineExceeded("no response"), transport_failure("no healthy upstream")]
                with self.assertRaisesRegex(DeadlineExceeded, "; previous error: no healthy upstream"):
                    await call(self.queue)

    async def test_a_silent_connection_is_left_even_if_calls_end_before_a_ping_is_due(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        connection = await client._state.rpc.channel.connect(0)
        proxy.is_silent = True
        with mock.patch.multiple("bbq_client._http2", KEEPALIVE_TIME=0.2, KEEPALIVE_TIMEOUT=0.1):
            call = connection.start([(b":method", b"POST")], b"")
            call.expire()
            await self.until(lambda: not connection.is_usable)

    async def test_a_duration_just_below_a_whole_second_is_valid(self) -> None:
        wire = duration(1 - 1e-12)
        assert wire is not None
        self.assertEqual((wire.seconds, wire.nanos), (1, 0))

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

    async def test_a_rate_for_each_key_is_set_and_removed(self) -> None:
        request = proto.GetQueueRequest(name=self.queue)
        await self.client.ensure_queue(self.queue, rate_limit_per_key=RateLimit(5, period=60, burst=2))
        rate = (await self.client.call(request)).queue.settings.rate_limit_per_key
        self.assertEqual((rate.messages, rate.period.seconds, rate.burst), (5, 60, 2))
        await self.client.ensure_queue(self.queue, rate_limit_per_key=None)
        self.assertFalse((await self.client.call(request)).queue.settings.HasField("rate_limit_per_key"))

    async def test_a_kinds_name_with_a_colon_can_name_a_schedule(self) -> None:
        schedule = await self.client.ensure_schedule("mail:send", cron="@yearly", queue=self.queue)
        self.assertEqual(schedule.name, "mail:send")
        await self.client.delete_schedule("mail:send")

    async def test_ensuring_a_schedule_resets_the_omitted_settings_and_keeps_its_pause(self) -> None:
        name = self.queue
        await self.client.ensure_schedule(
            name, cron="0 3 * * *", queue=name, time_zone="Europe/Berlin", paused=True
        )
        spec = (await self.client.ensure_schedule(name, cron="0 4 * * *", queue=name, missed="skip")).spec
        self.assertEqual(
            (spec.cron, spec.time_zone, spec.missed, spec.paused),
            ("0 4 * * *", "UTC", proto.MISSED_POLICY_SKIP, True),
        )

    async def test_failures_can_be_listed_retried_and_deleted(self) -> None:
        await self.client.publish_all(self.queue, ["a", "b", "c"])
        jobs = await self.client.receive(self.queue, max_messages=3)
        for job, reason in zip(jobs, ["timeout", "timeout", "refused"], strict=True):
            await job.nack(delay=600, reason=reason)
        self.assertEqual([group.retrying for group in await self.client.list_failures(self.queue)], [2, 1])
        self.assertEqual(await self.client.retry_failures(self.queue, search="timeout"), 2)
        self.assertEqual(await self.client.delete_failures(self.queue, search="refused"), 1)
