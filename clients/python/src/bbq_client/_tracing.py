"""OpenTelemetry spans and context propagation; see "Tracing" in docs/reference/protocol.md.

Everything here is a no-op unless `opentelemetry-api` is installed and there is a tracer provider.
Background work, such as extending leases, has no spans.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, MutableMapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from . import proto
from ._failures import error_type, message_of
from ._log import Log
from .message import Published, Received

try:
    from opentelemetry import context, propagate, trace
except ImportError:
    _is_installed = False
else:
    _is_installed = True

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.propagators.textmap import TextMapPropagator
    from opentelemetry.trace import SpanContext, TracerProvider

# The server's limits per message.
ATTRIBUTES_MAX = 64
ATTRIBUTE_BYTES_MAX = 64 * 1024


class Span:
    """A span, or a no-op without a context. `with` makes it the current span and ends it on exit."""

    __slots__ = ("_token", "context")

    def __init__(self, context: Context | None = None) -> None:
        self.context = context
        self._token: Any = None

    def __enter__(self) -> Span:
        if self.context is not None:
            self._token = context.attach(self.context)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._token is not None:
            context.detach(self._token)
        self.end(error)

    def set_message_id(self, message: int) -> None:
        if self.context is not None:
            trace.get_current_span(self.context).set_attribute("messaging.message.id", str(message))

    def record_deliveries(self, tracing: Tracing, deliveries: Sequence[Received]) -> None:
        """Records the number of received messages and links to the spans that sent them."""
        if self.context is not None:
            span = trace.get_current_span(self.context)
            span.set_attribute("messaging.batch.message_count", len(deliveries))
            for delivery in deliveries:
                if created := tracing._creation_context(delivery._wire.message.attributes):
                    span.add_link(created)

    def fail(self, error: BaseException) -> None:
        """Marks the span as failed without ending it."""
        if self.context is not None:
            span = trace.get_current_span(self.context)
            span.set_attribute("error.type", error_type(error))
            span.set_status(trace.Status(trace.StatusCode.ERROR, message_of(error)))

    def end(self, error: BaseException | None = None) -> None:
        """Ends the span, as failed if there is an `error`."""
        if self.context is not None:
            if error is not None:
                self.fail(error)
            trace.get_current_span(self.context).end()

    def end_with(self, future: Future[Any] | asyncio.Future[Any]) -> None:
        """Ends the span with the future's outcome."""
        if self.context is not None:
            future.add_done_callback(self._on_done)

    def _on_done(self, future: Future[Any] | asyncio.Future[Any]) -> None:
        error = None if future.cancelled() else future.exception()
        if error is None and not future.cancelled() and isinstance(published := future.result(), Published):
            self.set_message_id(published.sequence)
        self.end(error)


NO_SPAN = Span()


class Tracing:
    """A client's spans. A provider or propagator of None stands for the global one, which may be set later."""

    def __init__(
        self, provider: TracerProvider | None, propagator: TextMapPropagator | None, log: Log
    ) -> None:
        self._has_provider = provider is not None
        self._log = log
        self._has_warned = False
        if _is_installed:
            self._tracer = trace.get_tracer("bbq_client", tracer_provider=provider)
            self._propagator = propagator or propagate

    def _is_enabled(self) -> bool:
        """Whether the application has passed or set a tracer provider."""
        if self._has_provider:
            return True
        return _is_installed and not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)

    def send(self, destination: str, messages: Sequence[proto.Message], *, batch: bool = False) -> Span:
        """Starts a send span, and injects its context into each message that does not carry one."""
        if not self._is_enabled():
            return NO_SPAN
        existing = [self._creation_context(message.attributes) for message in messages]
        attributes = _attributes("send", "send", destination, len(messages) if batch else None)
        if not batch and len(messages) == 1 and messages[0].kind:
            attributes["messaging.bbq.message.kind"] = messages[0].kind
        span = self._tracer.start_span(
            f"send {destination}",
            kind=trace.SpanKind.PRODUCER if None in existing else trace.SpanKind.CLIENT,
            attributes=attributes,
            links=[trace.Link(created) for created in existing if created],
        )
        sending = Span(trace.set_span_in_context(span))
        carrier: dict[str, str] = {}
        self._propagator.inject(carrier, sending.context)
        if carrier:
            for message, created in zip(messages, existing, strict=True):
                if created is None:
                    self._inject(message.attributes, carrier)
        return sending

    def call(self, kind: str, name: str, queue: str, count: int | None = None) -> Span:
        """Starts the span of a Receive call, or of an ack or nack by receipts."""
        if not self._is_enabled():
            return NO_SPAN
        attributes = _attributes(kind, name, queue, count)
        span = self._tracer.start_span(f"{name} {queue}", kind=trace.SpanKind.CLIENT, attributes=attributes)
        return Span(trace.set_span_in_context(span))

    def record_receive(self, delivery: Received) -> None:
        """Records that a subscription yielded a message to the application."""
        if self._is_enabled():
            self._message_span(delivery, "receive", "receive", trace.SpanKind.CLIENT).end()

    def process(self, delivery: Received) -> Span:
        """Starts the span of a worker's handler."""
        return (
            self._message_span(delivery, "process", "process", trace.SpanKind.CONSUMER)
            if self._is_enabled()
            else NO_SPAN
        )

    def settle(self, operation: str, delivery: Received) -> Span:
        """Starts the span of an ack or nack. An at-most-once delivery has none."""
        return (
            self._message_span(delivery, "settle", operation, trace.SpanKind.CLIENT)
            if self._is_enabled() and delivery.receipt
            else NO_SPAN
        )

    def headers(self) -> tuple[tuple[str, str], ...]:
        """The current context, as headers of a call."""
        if not self._is_enabled():
            return ()
        carrier: dict[str, str] = {}
        self._propagator.inject(carrier)
        return tuple(carrier.items())

    def context_of(self, message: proto.Message) -> Context | None:
        """The context in a message's attributes, without the current one."""
        return self._propagator.extract(message.attributes, context.Context()) if self._is_enabled() else None

    def _message_span(self, delivery: Received, kind: str, name: str, span_kind: trace.SpanKind) -> Span:
        """Starts a span linked to the message's send span, which is also its parent if no span is current."""
        sent = delivery._wire.message.attributes
        created = self._creation_context(sent)
        parent = (
            None if trace.get_current_span().get_span_context().is_valid else self._propagator.extract(sent)
        )
        attributes = _attributes(kind, name, delivery.queue)
        attributes["messaging.message.id"] = str(delivery.sequence)
        if delivery.kind:
            attributes["messaging.bbq.message.kind"] = delivery.kind
        span = self._tracer.start_span(
            f"{name} {delivery.queue}",
            parent,
            span_kind,
            attributes,
            [trace.Link(created)] if created else None,
        )
        return Span(trace.set_span_in_context(span, parent))

    def _creation_context(self, attributes: MutableMapping[str, str]) -> SpanContext | None:
        """The context of the span that sent a message, if the attributes carry one."""
        if not attributes:
            return None
        created = trace.get_current_span(
            self._propagator.extract(attributes, context.Context())
        ).get_span_context()
        return created if created.is_valid else None

    def _inject(self, attributes: MutableMapping[str, str], carrier: dict[str, str]) -> None:
        """Injects the context unless that would exceed the attribute limits and get the message rejected."""
        fits = len(attributes) + len(carrier) <= ATTRIBUTES_MAX
        sizes = (
            len(key.encode()) + len(value.encode())
            for mapping in (attributes, carrier)
            for key, value in mapping.items()
        )
        if fits and sum(sizes) <= ATTRIBUTE_BYTES_MAX:
            for key, value in carrier.items():
                attributes.setdefault(key, value)
        elif not self._has_warned:
            self._has_warned = True
            line = "a trace ends at the queue: its context would exceed a message's %d attributes or %d bytes"
            self._log.warning(line, ATTRIBUTES_MAX, ATTRIBUTE_BYTES_MAX)


@contextmanager
def use_context(current: Context | None) -> Iterator[None]:
    """Switches to `current`. A shared call runs in a task that belongs to none of its callers' traces."""
    token = context.attach(current) if current is not None else None
    try:
        yield
    finally:
        if token is not None:
            context.detach(token)


def _attributes(kind: str, name: str, destination: str, count: int | None = None) -> dict[str, str | int]:
    attributes: dict[str, str | int] = {
        "messaging.system": "bbq",
        "messaging.operation.type": kind,
        "messaging.operation.name": name,
        "messaging.destination.name": destination,
    }
    if count is not None:
        attributes["messaging.batch.message_count"] = count
    return attributes
