"""Where a client's logs, spans and metrics go. The global logger and providers are only the defaults."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, TypedDict

from ._log import Log
from ._tracing import Tracing

try:
    from opentelemetry import metrics
except ImportError:
    _is_installed = False
else:
    _is_installed = True

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.propagators.textmap import TextMapPropagator
    from opentelemetry.trace import TracerProvider

# The upper bounds of the histogram's buckets, in seconds.
BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800)


class TelemetryOptions(TypedDict, total=False):
    """Options of a client and of `Tasks`. A client that is unpickled in another process has the defaults."""

    logger: logging.Logger
    """Gets all log records. Default: the logger `bbq_client`."""
    tracer_provider: TracerProvider
    """Creates the spans. Default: OpenTelemetry's global provider."""
    propagator: TextMapPropagator
    """Writes and reads the trace context of messages. Default: OpenTelemetry's global propagator."""
    meter_provider: MeterProvider
    """Creates the histogram of a worker's attempts. Default: OpenTelemetry's global provider."""


class Telemetry:
    def __init__(self, options: TelemetryOptions) -> None:
        for name in options.keys() - (known := TelemetryOptions.__annotations__).keys():
            raise TypeError(f"unknown option {name!r}; the options for telemetry are {', '.join(known)}")
        self.options = options
        self.log = Log(options.get("logger"))
        self.tracing = Tracing(options.get("tracer_provider"), options.get("propagator"), self.log)
        # The durations of attempts. None until a worker has found a meter provider.
        self.histogram: Any = None

    def find_meter_provider(self) -> None:
        """Called when a worker starts, because looking for a provider is too slow to do for each job."""
        if not _is_installed or self.histogram is not None:
            return
        provider = self.options.get("meter_provider") or metrics.get_meter_provider()
        # The providers of the API package itself discard all samples.
        if type(provider).__module__.startswith(metrics.__name__):
            return
        create = provider.get_meter("bbq_client").create_histogram
        description = "messaging.process.duration", "s", "Duration of an attempt."
        try:
            self.histogram = create(*description, explicit_bucket_boundaries_advisory=BUCKETS)
        except TypeError:
            # Before version 1.30, only a view can choose the buckets.
            self.histogram = create(*description)
