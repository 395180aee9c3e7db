"""The record with which each attempt ends: a log line, and a sample of an OpenTelemetry histogram.

See "Logs and metrics" in docs/reference/tasks.md. Invariant: a delivery has at most one record.
"""

from __future__ import annotations

import json
import logging
import re
from time import monotonic

from .delivery import AsyncDelivery
from .message import Nack

_FAILURE_LEVELS = {"retrying": logging.WARNING, "lost": logging.WARNING, "dead": logging.ERROR}
_NEEDS_NO_QUOTES = re.compile(r"[\w.:/@+-]+")


def is_unobserved_success(delivery: AsyncDelivery) -> bool:
    """Whether a handler that has returned needs no `record`, which would add a tenth to a trivial job's cost."""
    telemetry = delivery._telemetry
    if telemetry.histogram is not None or delivery.is_settled or delivery.is_lost:
        return False
    return not telemetry.log.is_enabled(delivery._success_level)


def record(delivery: AsyncDelivery, nack: Nack | None, error: BaseException | None) -> None:
    """Ends the attempt. `nack` is what its ending asks for, which counts unless the handler has settled it."""
    started_at, delivery._started_at = delivery._started_at, None
    if started_at is None:
        return
    settlement = delivery._nack if delivery.is_settled else nack
    outcome = _outcome(delivery, settlement)
    telemetry = delivery._telemetry
    if telemetry.histogram is not None:
        telemetry.histogram.record(monotonic() - started_at, _attributes(delivery, outcome))
    level = _FAILURE_LEVELS.get(outcome, delivery._success_level)
    if error is not None:
        # A handler can raise after it has acked.
        level = max(level, logging.WARNING)
    if not telemetry.log.is_enabled(level):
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
    if error is not None and delivery._has_failed_in_child:
        # The child's stack is in a note. That of this process shows only the client.
        error = error.with_traceback(None)
    line = " ".join(f"{name}=%s" for name in fields)
    telemetry.log.log(level, line, *map(_quote, fields.values()), error=error, extra={"bbq": fields})


def _outcome(delivery: AsyncDelivery, nack: Nack | None) -> str:
    if delivery.is_lost and not delivery.is_settled:
        return "cancelled" if delivery.is_cancelled else "lost"
    if nack is None:
        return "succeeded"
    if delivery.is_cancelled:
        return "cancelled"
    if not delivery.receipt or delivery._wire.start_first:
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
