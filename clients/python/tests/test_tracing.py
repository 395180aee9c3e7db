"""Tracing: spans, their attributes, and their parents and links."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from bbq_client import AsyncDelivery, Client, Delivery, Message, proto
from bbq_client._tracing import ATTRIBUTES_MAX
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind
from servers import ServerTest, next_delivery, server

# The provider can be set only once per process.
exporter = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)
tracer = trace.get_tracer("application")

REMOTE_PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def header(span: ReadableSpan) -> str:
    """The span as a W3C `traceparent` header."""
    return f"00-{span.context.trace_id:032x}-{span.context.span_id:016x}-{span.context.trace_flags:02x}"


def attributes_of(span: ReadableSpan) -> dict[str, Any]:
    """The span's attributes, without the common prefix and `messaging.system`."""
    assert span.attributes is not None and span.attributes["messaging.system"] == "bbq"
    return {
        key.removeprefix("messaging."): value
        for key, value in span.attributes.items()
        if key != "messaging.system"
    }


class Tracing(ServerTest):
    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        for queue in ("q", "next", "one", "many"):
            await self.client.ensure_queue(queue, retry_backoff=600)
            self.addCleanup(server().client.call, proto.DeleteQueueRequest(name=queue))
        exporter.clear()

    async def span(self, name: str) -> ReadableSpan:
        """The one span with this name, once it has ended."""
        await self.until(lambda: any(span.name == name for span in exporter.get_finished_spans()))
        (found,) = (span for span in exporter.get_finished_spans() if span.name == name)
        return found

    async def deliver(self, attributes: Mapping[str, str]) -> None:
        """Publishes without a span."""
        message = proto.Message(attributes=attributes)
        await self.client.call(proto.PublishRequest(queue="q", messages=[message]))

    async def stored_attributes(self, queue: str) -> list[dict[str, str]]:
        return [dict(each.message.attributes) for each in await self.stored(queue)]

    async def test_a_message_carries_the_span_that_sent_it(self) -> None:
        proxy = await self.start_proxy()
        client = await self.connect(proxy.profile)
        with tracer.start_as_current_span("order"):
            await client.publish("q", Message(b"x", attributes={"color": "red"}))
        order, send = await self.span("order"), await self.span("send q")
        self.assertEqual((send.kind, send.parent), (SpanKind.PRODUCER, order.context))
        self.assertEqual(
            attributes_of(send),
            {"operation.type": "send", "operation.name": "send", "destination.name": "q", "message.id": "1"},
        )
        self.assertEqual(await self.stored_attributes("q"), [{"color": "red", "traceparent": header(send)}])
        self.assertEqual([headers["traceparent"] for headers, _ in proxy.calls], [header(send)])

    async def test_a_context_set_by_the_application_is_kept_and_linked(self) -> None:
        await self.client.publish_all("q", [Message(b"x", attributes={"traceparent": REMOTE_PARENT}), "y"])
        send = await self.span("send q")
        self.assertEqual([f"{link.context.span_id:x}" for link in send.links], [REMOTE_PARENT.split("-")[2]])
        self.assertEqual((send.kind, attributes_of(send)["batch.message_count"]), (SpanKind.PRODUCER, 2))
        carried = [attributes["traceparent"] for attributes in await self.stored_attributes("q")]
        self.assertEqual(carried, [REMOTE_PARENT, header(send)])

    async def test_a_message_with_full_attributes_is_sent_without_a_context(self) -> None:
        full = {f"key {number}": "" for number in range(ATTRIBUTES_MAX)}
        await self.client.publish_all(
            "q", [Message(b"x", attributes=full), Message(b"y", attributes={"long": "x" * 65_500})]
        )
        self.assertFalse(any("traceparent" in attributes for attributes in await self.stored_attributes("q")))

    async def test_a_handler_runs_in_the_trace_of_its_message(self) -> None:
        async def handler(job: AsyncDelivery) -> None:
            await job.ack_and_publish("next", "y")

        working = asyncio.create_task(self.client.work("q", handler))
        await self.deliver({"traceparent": REMOTE_PARENT})
        process, ack, send = (
            await self.span("process q"),
            await self.span("ack q"),
            await self.span("send next"),
        )
        assert process.parent and ack.parent and send.parent
        self.assertEqual(f"{process.parent.span_id:x}", REMOTE_PARENT.split("-")[2])
        self.assertEqual([link.context for link in process.links], [process.parent])
        self.assertEqual(
            (process.kind, ack.kind, send.kind), (SpanKind.CONSUMER, SpanKind.CLIENT, SpanKind.PRODUCER)
        )
        self.assertEqual((ack.parent.span_id, send.parent.span_id), (process.context.span_id,) * 2)
        self.assertEqual(
            attributes_of(ack),
            {"operation.type": "settle", "operation.name": "ack", "destination.name": "q", "message.id": "1"},
        )
        self.assertEqual(await self.stored_attributes("next"), [{"traceparent": header(send)}])
        await self.client.close()
        await working

    async def test_a_failure_of_a_threaded_handler_is_recorded(self) -> None:
        seen: list[int] = []

        def handler(job: Delivery) -> None:
            seen.append(trace.get_current_span().get_span_context().span_id)
            raise ValueError("no such picture")

        working = asyncio.create_task(self.client.work("q", handler))
        with self.assertLogs("bbq_client", "WARNING"):
            await self.deliver({})
            process, nack = await self.span("process q"), await self.span("nack q")
        self.assertEqual(seen, [process.context.span_id])
        self.assertEqual(
            (process.status.description, attributes_of(process)["error.type"]),
            ("no such picture", "ValueError"),
        )
        self.assertEqual(nack.parent and nack.parent.span_id, process.context.span_id)
        await self.client.close()
        await working

    async def test_a_subscription_records_receive_spans(self) -> None:
        await self.deliver({"traceparent": REMOTE_PARENT})
        async with self.client.subscribe("q") as subscription:
            await (await next_delivery(subscription)).ack()
        for name in ("receive q", "ack q"):
            span = await self.span(name)
            self.assertEqual(
                (span.kind, f"{span.context.trace_id:032x}"), (SpanKind.CLIENT, REMOTE_PARENT.split("-")[1])
            )
            self.assertEqual(len(span.links), 1)

    async def test_the_blocking_client_has_the_same_spans(self) -> None:
        def program() -> None:
            with Client.connect(self.profile) as client, tracer.start_as_current_span("order"):
                client.publish("one", "x")
                with client.publisher("many") as publisher:
                    publisher.publish("y")

        await asyncio.to_thread(program)
        order = await self.span("order")
        for name in ("send one", "send many"):
            span = await self.span(name)
            self.assertEqual((span.parent, attributes_of(span)["message.id"]), (order.context, "1"))
