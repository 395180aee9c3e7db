"""Publishes a message inside a span and exports the spans to a collector, as an application would."""

from __future__ import annotations

from bbq_client import Client
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
with Client.connect() as client, trace.get_tracer("shop").start_as_current_span("order"):
    client.publish("jobs", "hello")
provider.shutdown()
