"""A client needs no global state of its host, changes none, and hides no failure from it."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

from bbq_client import AsyncClient, AsyncDelivery, Client, Internal, Message
from bbq_client._handling import Handling
from bbq_client._http2 import Connection
from bbq_client._threads import HandlerThreads
from bbq_client._tracing import ATTRIBUTES_MAX
from bbq_client.testing import RecordingDelivery
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from servers import TIMEOUT, LatePort, ServerTest, server


async def fail(job: AsyncDelivery) -> None:
    raise KeyError


class Hosts(ServerTest):
    async def test_the_callers_logger_providers_and_propagator_replace_the_global_ones(self) -> None:
        logger, spans, samples = logging.getLogger("shop"), InMemorySpanExporter(), InMemoryMetricReader()
        tracers = TracerProvider()
        tracers.add_span_processor(SimpleSpanProcessor(spans))
        propagator = mock.Mock(TextMapPropagator, wraps=TraceContextTextMapPropagator())
        client = AsyncClient(
            self.profile,
            logger=logger,
            tracer_provider=tracers,
            propagator=propagator,
            meter_provider=MeterProvider([samples]),
        )
        queue = await self.new_queue(retry_backoff=600)
        with self.assertLogs(logger, "WARNING") as logs, self.assertNoLogs("bbq_client"):
            async with client:
                await client.publish(queue, "x")
                working = asyncio.create_task(client.work(queue, fail))
                await self.until_counts(queue, retrying=1)
            await working
        self.assertIn("outcome=retrying", logs.output[0])
        finished = spans.get_finished_spans()
        self.assertEqual([span.name.split()[0] for span in finished], ["send", "process", "nack"])
        self.assertEqual(len({span.context.trace_id for span in finished}), 1)
        self.assertTrue(propagator.inject.called and propagator.extract.called)
        self.assertIn("messaging.process.duration", str(samples.get_metrics_data()))

    async def test_a_trace_that_does_not_fit_into_a_message_is_logged(self) -> None:
        message = Message("x", attributes={f"a{number}": "" for number in range(ATTRIBUTES_MAX)})
        async with AsyncClient(self.profile, tracer_provider=TracerProvider()) as client:
            with self.assertLogs("bbq_client") as logs:
                await client.publish(self.queue, message)
        self.assertIn("a trace ends at the queue", logs.output[0])

    async def test_the_token_stays_out_of_debug_logs_without_changing_a_level(self) -> None:
        self.assertEqual(logging.getLogger("hpack").level, logging.NOTSET)
        with self.assertLogs(level="DEBUG") as logs:
            await (await self.connect(self.profile)).publish(self.queue, "x")
        self.assertNotIn(self.profile.token, "".join(logs.output))

    async def test_a_client_can_be_created_before_its_server(self) -> None:
        with LatePort(server()) as port, Client(replace(self.profile, url=port.url)) as client:
            port.open()
            await asyncio.to_thread(client.publish, self.queue, "x")

    async def test_a_worker_logs_the_return_of_its_server_once_and_touches_its_file_meanwhile(self) -> None:
        file = Path(self.enterContext(TemporaryDirectory()), "alive")
        self.enterContext(mock.patch("bbq_client._session.OUTAGE_LOGGED_AFTER", 0))
        self.enterContext(mock.patch("bbq_client._liveness.TOUCH_INTERVAL", 0.01))
        await self.client.publish(self.queue, "x")
        with LatePort(server()) as port, self.assertLogs("bbq_client") as logs:
            async with AsyncClient(replace(self.profile, url=port.url)) as client:
                working = asyncio.create_task(client.work(self.queue, lambda job: None, liveness_file=file))
                await self.until(lambda: logs.records)
                file.unlink()
                await self.until(file.exists)
                port.open()
                await self.until_counts(self.queue, ready=0, leased=0)
            await working
        lines = [(record.levelname, record.getMessage().split(": ")[1]) for record in logs.records]
        self.assertEqual(lines, [("WARNING", "waiting for the server"), ("WARNING", "the server is back")])

    async def expect_fatal(self, client: AsyncClient, owner: type, method: str) -> None:
        await self.client.publish(self.queue, "x")
        with mock.patch.object(owner, method, side_effect=MemoryError):
            with self.assertRaisesRegex(Internal, "MemoryError"):
                await asyncio.wait_for(client.work(self.queue, lambda job: None, grace=0), TIMEOUT)

    async def test_a_fatal_error_in_a_slot_ends_work(self) -> None:
        await self.expect_fatal(self.client, Handling, "run_in_thread")

    async def test_a_thread_that_cannot_start_ends_work(self) -> None:
        await self.expect_fatal(self.client, HandlerThreads, "_add_thread")

    async def test_a_fatal_error_while_connecting_ends_work(self) -> None:
        await self.expect_fatal(
            await self.enterAsyncContext(AsyncClient(self.profile)), Connection, "connect"
        )

    async def test_a_fatal_error_of_the_event_loops_thread_ends_work(self) -> None:
        client = Client(self.profile)
        selector: Any = vars(client._thread.loop)["_selector"]

        def break_the_loop(job: object) -> None:
            selector.select = mock.Mock(side_effect=MemoryError)

        await self.client.publish(self.queue, "x")
        with self.assertRaisesRegex(Internal, "event loop has failed: MemoryError"):
            await asyncio.to_thread(client.work, self.queue, break_the_loop)


def test_a_missing_field_gets_its_default_and_an_unknown_field_is_ignored() -> None:
    delivery = RecordingDelivery('{"id": 7, "coupon": "x"}')
    assert delivery.json(Order) == Order(7, gift_wrap=False)


@dataclass
class Order:
    id: int
    gift_wrap: bool = False
