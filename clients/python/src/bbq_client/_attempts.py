"""The record with which each attempt ends: a log line, and a sample of an OpenTelemetry histogram.

See "Logs and metrics" in docs/reference/tasks.md. Invariant: a delivery has at most one record.
"""

from __future__ import annotations

import json
import logging
import re
from functools import cache
from time import monotonic
from typing import Any

from . import _log
from .delivery import AsyncDelivery
from .message import Nack

try:
    from opentelemetry import metrics
except ImportError:
    _is_installed = False
else:
    _is_installed = True

# The upper bounds of the histogram's buckets, in seconds.
BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800)

_FAILURE_LEVELS = {"retrying": logging.WARNING, "lost": logging.WARNING, "dead": logging.ERROR}
_NEEDS_NO_QUOTES = re.compile(r"[\w.:/@+-]+")
# None while the application has no meter provider.
_histogram: Any = None


def find_meter_provider() -> None:
    """Called when a worker starts, because looking for a provider is too slow to do for each job."""
    global _histogram
    if _is_installed:
        provider = metrics.get_meter_provider()
        # The providers of the API package itself discard all samples.
        if not type(provider).__module__.startswith(metrics.__name__):
            _histogram = _histogram_of(provider)


@cache
def _histogram_of(provider: Any) -> Any:
    create = provider.get_meter("bbq_client").create_histogram
    description = "messaging.process.duration", "s", "Duration of an attempt."
    try:
        return create(*description, explicit_bucket_boundaries_advisory=BUCKETS)
    except TypeError:
        # Before version 1.30, only a view can choose the buckets.
        return create(*description)


def is_unobserved_success(delivery: AsyncDelivery) -> bool:
    """Whether a handler that has returned needs no `record`, which would add a tenth to a trivial job's cost."""
    if _histogram is not None or delivery.is_settled or delivery.is_lost:
        return False
    return not _log.is_enabled(delivery._success_level)


def record(delivery: AsyncDelivery, nack: Nack | None, error: BaseException | None) -> None:
    """Ends the attempt. `nack` is what its ending asks for, which counts unless the handler has settled it."""
    started_at, delivery._started_at = delivery._started_at, None
    if started_at is None:
        return
    settlement = delivery._nack if delivery.is_settled else nack
    outcome = _outcome(delivery, settlement)
    if _histogram is not None:
        _histogram.record(monotonic() - started_at, _attributes(delivery, outcome))
    level = _FAILURE_LEVELS.get(outcome, delivery._success_level)
    if error is not None:
        # A handler can raise after it has acked.
        level = max(level, logging.WARNING)
    if not _log.is_enabled(level):
        return
    fields: dict[str, object] = {
        "queue": delivery.queue,
        "task": delivery.kind,
        "id": delivery.id,
        "sequence": delivery.sequence,
        "attempt": delivery.attempt,
        "duration_ms": round((monotonic() - started_at) * 1000),
        "outcome": outcome,
    }
    reason = (settlement and settlement.reason) or (nack and nack.reason)
    if reason and level >= logging.WARNING:
        fields["error"] = reason.partition("\n")[0]
    line = " ".join(f"{name}=%s" for name in fields)
    _log.log(level, line, *map(_quote, fields.values()), error=error, extra={"bbq": fields})


def _outcome(delivery: AsyncDelivery, nack: Nack | None) -> str:
    if delivery.is_lost and not delivery.is_settled:
        return "cancelled" if delivery.is_cancelled else "lost"
    if nack is None:
        return "succeeded"
    if delivery.is_cancelled:
        return "cancelled"
    if not delivery.receipt:
        # An at-most-once message is never delivered again.
        return "dead"
    if nack.snooze:
        return "snoozed"
    return "dead" if nack.dead_letter or delivery.last_attempt else "retrying"


def _attributes(delivery: AsyncDelivery, outcome: str) -> dict[str, str]:
    attributes = {
        "messaging.system": "bbq",
        "messaging.operation.name": "process",
        "messaging.destination.name": delivery.queue,
        "messaging.bbq.outcome": outcome,
    }
    if delivery.kind:
        attributes["messaging.bbq.message.kind"] = delivery.kind
    return attributes


def _quote(value: object) -> str:
    text = str(value)
    return text if _NEEDS_NO_QUOTES.fullmatch(text) else json.dumps(text, ensure_ascii=not text.isprintable())
