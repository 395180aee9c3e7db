"""Messages with an id: duplicates, status, results, progress and cancelling."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import Any
from unittest import mock

from bbq_client import (
    AsyncDelivery,
    Client,
    Delivery,
    InvalidArgument,
    Message,
    MessageNotFound,
    MessageStatus,
    Published,
    proto,
)
from bbq_client._rpc import Rpc
from bbq_client.jobs import cancellation_of
from bbq_client.testing import RecordingDelivery, run_handler
from servers import TIMEOUT, ServerTest, next_delivery


class JobTest(ServerTest):
    async def publish(self, id: str, **options: Any) -> Published:
        return await self.client.publish(self.queue, Message(id, id=id, **options))

    async def outcome(self, id: str) -> MessageStatus:
        return await self.client.wait_for_message(self.queue, id, TIMEOUT)

    async def until_status(self, id: str, holds: Callable[[MessageStatus], object]) -> None:
        async with asyncio.timeout(TIMEOUT):
            async for status in self.client.watch_message(self.queue, id):
                if holds(status):
                    return
        self.fail(f"it ended as {status}")

    async def work(self, handler: Any, **options: Any) -> None:
        client = await self.connect(self.profile)
        self.working = asyncio.create_task(client.work(self.queue, handler, **options))


class Publishing(JobTest):
    async def test_a_job_shows_its_kind_and_its_message_also_as_a_dead_letter(self) -> None:
        await self.publish("a", kind="mail")
        (job,) = await self.client.receive(self.queue, wait=TIMEOUT)
        self.assertEqual(job.kind, "mail")
        await job.dead_letter("no address")
        self.assertEqual((await self.outcome("a")).kind, "mail")
        details = await self.client.inspect_message(self.queue, "a")
        assert details.message is not None
        self.assertEqual((details.message.body, details.message.kind), (b"a", "mail"))

    async def test_a_status_has_the_earlier_errors_and_the_pause(self) -> None:
        await self.publish("a", kind="mail")
        for reason in ("refused", "busy"):
            (job,) = await self.client.receive(self.queue, wait=TIMEOUT)
            await job.nack(delay=0, reason=reason)
        status = await self.client.get_message(self.queue, "a")
        (first,) = status.earlier_errors
        self.assertEqual((first.error, status.last_error, status.pause), ("refused", "busy", None))
        self.assertIsNotNone(first.failed_at)

        request = proto.UpdateHoldRequest(queue=self.queue, kind="mail", paused=True)
        request.pause_duration.FromSeconds(3600)
        await self.client.call(request)
        pause = (await self.client.get_message(self.queue, "a")).pause
        assert pause is not None and pause.paused_at is not None
        self.assertEqual((pause.kind, pause.fairness_key), ("mail", ""))
        self.assertEqual(pause.paused_until, pause.paused_at + timedelta(hours=1))

    async def test_failures_are_selected_by_kind(self) -> None:
        await self.publish("a", kind="mail")
        (job,) = await self.client.receive(self.queue, wait=TIMEOUT)
        await job.nack(delay=3600, reason="busy")
        self.assertEqual(await self.client.list_failures(self.queue, kind="export"), [])
        self.assertEqual(await self.client.retry_failures(self.queue, kind="export"), 0)
        self.assertEqual(await self.client.delete_failures(self.queue, kind="mail"), 1)
        self.assertIsNone((await self.client.inspect_message(self.queue, "a")).message)

    async def test_every_way_to_publish_reports_a_duplicate(self) -> None:
        message = Message("x", id="a")
        self.assertEqual(await self.publish("a"), Published(1, False))
        self.assertEqual(await self.publish("a"), Published(1, True))
        await self.client.create_binding(self.queue, self.queue)
        routes = await self.client.publish_all_to_topic(self.queue, "k", [message, Message("x", id="b")])
        self.assertEqual([each.duplicate for each in routes], [True, False])
        source = await self.new_queue()
        await self.client.publish(source, "x")
        (job,) = await self.client.receive(source)
        self.assertEqual(await job.ack_and_publish(self.queue, message), [Published(1, True)])

    async def test_a_reminder_is_moved_and_cancelled(self) -> None:
        date = datetime.now(timezone(timedelta(hours=9))) + timedelta(days=400)
        await self.publish("a", delay=60)
        self.assertFalse((await self.publish("a", deliver_at=date, replace=True)).duplicate)
        status = await self.client.get_message(self.queue, "a")
        assert status.ready_at is not None
        self.assertEqual((status.state, status.finished, status.finished_at), ("scheduled", False, None))
        self.assertLess(abs(status.ready_at - date), timedelta(seconds=TIMEOUT))
        answer = await self.client.cancel_message(self.queue, "a")
        self.assertEqual((answer.result, answer.status.finished), ("cancelled", True))
        states = [each.state for each in await self.client.list_outcomes(self.queue)]
        self.assertEqual(states, ["cancelled", "replaced"])
        self.assertEqual(len(await self.client.list_outcomes(self.queue, limit=1)), 1)

    async def test_a_date_without_a_time_zone_is_refused(self) -> None:
        with self.assertRaisesRegex(InvalidArgument, "no time zone"):
            await self.publish("a", deliver_at=datetime(2030, 1, 1))

    async def test_an_unknown_id_has_its_own_error(self) -> None:
        for call in (self.client.get_message, self.client.wait_for_message, self.client.cancel_message):
            with self.assertRaises(MessageNotFound):
                await call(self.queue, "unknown")

    async def test_a_wait_may_exceed_the_deadline_of_calls_and_then_times_out(self) -> None:
        await self.publish("a")
        with self.assertRaisesRegex(TimeoutError, "'a'"):
            await self.client.with_deadline(1).wait_for_message(self.queue, "a", 1.5)

    async def test_a_schedule_with_an_id_does_not_overlap(self) -> None:
        message = Message("x", id="a")
        await self.client.ensure_schedule(
            self.queue, cron="@daily", queue=self.queue, message=message, paused=True
        )
        runs = [await self.client.run_schedule(self.queue) for _ in range(2)]
        self.assertEqual(runs, [Published(1, False), Published(1, True)])

    async def test_the_outcome_retention_is_updated(self) -> None:
        await self.client.ensure_queue(self.queue, outcome_retention=timedelta(hours=1))
        queue = (await self.client.call(proto.GetQueueRequest(name=self.queue))).queue
        self.assertEqual(queue.settings.outcome_retention.seconds, 3600)


class Results(JobTest):
    async def test_what_a_handler_returns_is_its_result(self) -> None:
        async def later(job: Any) -> Any:
            return {"rows": [1]}

        values = {"bytes": b"\xff", "text": "ж", "zero": 0, "none": None}
        await self.work(lambda job: values[job.id] if job.id in values else later(job))
        results = []
        for id in [*values, "coroutine"]:
            await self.publish(id)
            results.append((await self.outcome(id)).result)
        self.assertEqual(results, [b"\xff", "ж".encode(), b"0", b"", b'{"rows":[1]}'])
        self.assertEqual((await self.outcome("coroutine")).result_json(), {"rows": [1]})
        self.assertEqual((await self.client.cancel_message(self.queue, "none")).result, "too_late")

    async def test_a_bad_result_does_not_fail_the_job(self) -> None:
        await self.work(lambda job: bytes(8 << 20) if job.id == "large" else object())
        for id, is_dropped in [("large", True), ("no JSON", False)]:
            with self.assertLogs("bbq_client", "WARNING"):
                await self.publish(id)
                status = await self.outcome(id)
            self.assertEqual((status.state, status.attempts), ("succeeded", 1))
            self.assertEqual((status.result, status.result_dropped), (b"", is_dropped))

    async def test_many_large_results_are_spread_over_heartbeats(self) -> None:
        await self.client.publish_all(self.queue, [Message("x", id=str(number)) for number in range(80)])
        with mock.patch.object(Rpc, "probe", autospec=True, side_effect=Rpc.probe) as probe:
            async with self.client.subscribe(self.queue) as subscription:
                jobs = [await next_delivery(subscription) for _ in range(80)]
                for job in jobs:
                    job.set_result(bytes(16 * 1024))
                    job.ack_later()
                self.assertEqual({len((await self.outcome(job.id)).result) for job in jobs}, {16 * 1024})
        self.assertLess(max(call.args[1].ByteSize() for call in probe.call_args_list), 256 * 1024)

    async def test_a_received_message_has_progress_a_cancel_and_a_result(self) -> None:
        out = await self.new_queue()
        for id in "ab":
            await self.publish(id)
        first, second = await self.client.receive(self.queue, max_messages=2, lease=3600)
        first.report_progress("half")
        await self.until_status("a", lambda status: status.progress == b"half")
        for lease in (await self.client.call(proto.ListLeasesRequest(queue=self.queue))).leases:
            self.assertGreater(lease.expires_at.seconds, time.time() + 1800)
        # Only now, because a cancel shortens the lease. The answer to a report brings the news.
        self.assertEqual((await self.client.cancel_message(self.queue, "a")).result, "requested")
        first.report_progress("more")
        await self.until(lambda: first.is_cancelled)
        first.set_result(1)
        second.set_result(2)
        await first.ack()
        await second.ack_and_publish(out, "x")
        self.assertEqual([(await self.outcome(id)).result for id in "ab"], [b"1", b"2"])

    async def test_the_blocking_client_watches_the_progress_of_a_thread(self) -> None:
        seen = threading.Semaphore(0)

        def handler(job: Delivery) -> str:
            for last in (999, 1999):
                for number in range(last - 999, last + 1):
                    job.report_progress(number)
                seen.acquire(timeout=TIMEOUT)
            return "done"

        def watch() -> list[bytes]:
            with Client.connect(self.profile) as client:
                shown = []
                for status in client.watch_message(self.queue, "a"):
                    if status.progress in (b"999", b"1999"):
                        shown.append(status.progress)
                        seen.release()
                return [*shown, client.wait_for_message(self.queue, "a").result]

        await self.publish("a")
        # Without further renewals, only the progress itself can cause a heartbeat.
        with mock.patch("bbq_client._session.seconds", return_value=3600):
            await self.work(handler, lease=3600)
            self.assertEqual(await asyncio.to_thread(watch), [b"999", b"1999", b"done"])


class Cancelling(JobTest):
    async def test_an_async_handler_is_interrupted_and_may_still_succeed(self) -> None:
        started, seen = [], []

        async def handler(job: AsyncDelivery) -> str:
            try:
                started.append(job.id)
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                seen.append((job.is_cancelled, job.is_lost))
                if job.id == "stops":
                    raise
            return "done"

        await self.work(handler)
        with self.assertNoLogs("bbq_client"):
            for id, state in [("stops", "cancelled"), ("finishes", "succeeded")]:
                await self.publish(id)
                await self.until(lambda: id in started)
                self.assertEqual((await self.client.cancel_message(self.queue, id)).result, "requested")
                self.assertEqual((await self.outcome(id)).state, state)
        self.assertEqual(seen, [(True, False)] * 2)

    async def test_a_thread_keeps_its_lease_until_it_returns_also_under_async_middleware(self) -> None:
        jobs, release = [], threading.Event()
        self.addCleanup(release.set)

        def handler(job: Delivery) -> None:
            jobs.append(job)
            release.wait(TIMEOUT)
            job.raise_if_cancelled()

        async def middleware(job: Any, next: Any) -> None:
            await next()

        async def expiry() -> int:
            (lease,) = (await self.client.call(proto.ListLeasesRequest(queue=self.queue))).leases
            return int(lease.expires_at.ToNanoseconds())

        await self.publish("a")
        await self.work(handler, middleware=[middleware], lease=6)
        await self.until(lambda: jobs)
        with self.assertNoLogs("bbq_client"):
            await self.client.cancel_message(self.queue, "a")
            await self.until(lambda: jobs[0].is_cancelled)
            before = await expiry()
            async with asyncio.timeout(TIMEOUT):
                while await expiry() == before:
                    await asyncio.sleep(0.05)
            release.set()
            self.assertEqual((await self.outcome("a")).state, "cancelled")

    async def test_a_message_that_has_not_started_is_returned_without_running(self) -> None:
        await self.publish("a")
        async with self.client.subscribe(self.queue) as subscription:
            await self.until_counts(self.queue, leased=1)
            await self.client.cancel_message(self.queue, "a")
            self.assertEqual((await self.outcome("a")).state, "cancelled")
            await self.publish("b")
            self.assertEqual((await next_delivery(subscription)).id, "b")


def test_the_result_is_the_handlers_under_any_middleware() -> None:
    async def async_handler(job: Any) -> int:
        return 7

    def blocking(job: Any, next: Any) -> str:
        next()
        return "not the result"

    async def awaiting(job: Any, next: Any) -> None:
        await next()

    handlers: list[Any] = [async_handler, lambda job: 7, lambda job: async_handler(job)]
    middlewares: list[Any] = [blocking, awaiting, lambda job, next: next()]
    for handler in handlers:
        for middleware in middlewares:
            job = RecordingDelivery(Message("x", id="a"))
            assert run_handler(handler, job, middleware=[middleware]).result == b"7"


def test_a_result_after_the_ack_is_logged(caplog: Any) -> None:
    def late(job: Delivery) -> str:
        job.ack_and_publish("next", "x")
        return "late"

    def passes_on_the_confirmations(job: Delivery) -> object:
        return job.ack_and_publish("next", "x")

    run_handler(passes_on_the_confirmations, RecordingDelivery(Message("x", id="a")))
    run_handler(late, RecordingDelivery("without an id"))
    assert caplog.text == ""
    assert run_handler(late, RecordingDelivery(Message("x", id="a"))).result == b""
    assert "call set_result before you settle" in caplog.text


def test_without_an_id_a_return_value_is_not_encoded() -> None:
    value = mock.NonCallableMock(["model_dump"])
    assert run_handler(lambda job: value, RecordingDelivery("x")).kind == "acked"
    value.model_dump.assert_not_called()


def test_a_long_progress_is_cut_between_characters() -> None:
    for report, kept in [
        (bytes(1024), bytes(1024)),
        (bytes(1025), bytes(1024)),
        (b"\x80" * 2000, b"\x80" * 1021),
        ("a" + "😀" * 300, ("a" + "😀" * 255).encode()),
        (["x" * 2000], b'["' + b"x" * 1022),
    ]:
        delivery = RecordingDelivery(Message("x", id="a"))
        outcome = run_handler(lambda job, report=report: job.report_progress(report), delivery)
        assert (outcome.kind, outcome.progress) == ("acked", kept)


def test_the_package_does_not_import_its_django_backend() -> None:
    program = "import sys, bbq_client; sys.exit(any('django' in name.split('.') for name in sys.modules))"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_the_enum_values_of_a_newer_server_are_unknown() -> None:
    added: Any = 99
    status = proto.MessageStatus(state=added, drop_reason=added)
    answer = cancellation_of(proto.CancelMessageResponse(result=added, status=status))
    assert {answer.result, answer.status.state, answer.status.drop_reason} == {"unknown"}
