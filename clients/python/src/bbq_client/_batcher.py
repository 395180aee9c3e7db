"""Puts single messages into shared Publish calls, for `publish` and for publishers.

The calls are `independent`, so the server gives each message its own result.

Invariants:
- A message waits for the answer to another call for at most 2 ms, unless its order or a limit requires it.
- Two calls in flight never have the same ordering key or message id.
- A message whose error says that nothing was stored is never sent afterwards.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple, Protocol

from . import _tracing, proto
from ._background import Background
from ._rpc import Call
from ._status import refusal_error
from ._stub import Producer, QueueStub, results_of
from .errors import BbqError, DeadlineExceeded, FailedPrecondition, fatal_error

# While calls are in flight, messages collect until one is answered, or for this many seconds after the last
# flush. A message after a pause is thus sent at once, and does not miss the server's next fsync.
FLUSH_INTERVAL = 0.002
# A call that ends this many seconds after a message's deadline is waited for, because its error says more.
DEADLINE_SLACK = 0.05
# An upper bound on the bytes that a message's tag and length add to a request.
FRAMING_BYTES = 8

# A queue, or a topic and a routing key. The unused parts are empty.
Target = tuple[str, str, str]


class Limits(NamedTuple):
    call_messages_max: int = 1_000
    # A larger message is sent alone.
    call_bytes_max: float = 256 * 1024
    calls_in_flight: int = 64


class Caller(Protocol):
    """Gets the outcome of a message. A future is one."""

    def done(self) -> bool: ...

    def set_result(self, result: proto.PublishResult, /) -> None: ...

    def set_exception(self, error: BbqError, /) -> None: ...


class _Entry(NamedTuple):
    message: proto.Message
    # Infinite if the stub's timeout starts when the message is sent.
    deadline: float
    caller: Caller


def request_for(target: Target) -> proto.PublishRequest:
    """An independent publish without messages."""
    queue, topic, routing_key = target
    if topic:
        return proto.PublishRequest(topic=topic, routing_key=routing_key, independent=True)
    return proto.PublishRequest(queue=queue, independent=True)


def _keys_of(messages: Sequence[proto.Message]) -> set[str]:
    return {key for message in messages for key in (message.ordering_key, message.id) if key}


def _earlier_message_failed() -> BbqError:
    problem = "an earlier message of this publisher has failed, so this message was not sent"
    return FailedPrecondition(problem, reason="EARLIER_MESSAGE_REFUSED")


class Batcher:
    """The pending messages for one target. `on_idle` is called whenever there are none left."""

    def __init__(
        self,
        stub: QueueStub,
        target: Target,
        limits: Limits,
        on_idle: Callable[[], object] = lambda: None,
        *,
        stop_at_refusal: bool = False,
    ) -> None:
        self._stub, self._limits, self._on_idle = stub, limits, on_idle
        # Built here, so that a name that cannot be encoded fails its caller.
        self._template = request_for(target)
        self._template.stop_at_refusal = stop_at_refusal
        # While this is set, waiting messages fail instead of being sent.
        self.is_stopped = False
        self._loop = stub.rpc.loop
        self._waiting: deque[_Entry] = deque()
        # The deadline and the messages of each call in flight.
        self._calls: dict[Call, tuple[float, list[_Entry]]] = {}
        # Ordering keys and message ids. One that equals the other only waits needlessly.
        self._keys_in_flight: set[str] = set()
        self._is_idle = True
        self._flush_handle: asyncio.Handle | None = None
        self._flushed_at = 0.0
        self._expiry: asyncio.TimerHandle | None = None

    def add(self, message: proto.Message, deadline: float, caller: Caller) -> None:
        """A message whose caller is done before it is put into a call is not sent."""
        if self._is_idle:
            self._is_idle = False
            self._stub.writes.begin()
        self._waiting.append(_Entry(message, deadline, caller))
        self._expire_at(deadline)
        if self._flush_handle is not None:
            return
        if not self._calls:
            self._flush_soon()
        elif len(self._calls) < self._limits.calls_in_flight:
            self._flush_handle = self._loop.call_at(self._flushed_at + FLUSH_INTERVAL, self._flush)

    def _flush_soon(self) -> None:
        """The callers that run in this iteration of the event loop join the call."""
        self._flush_handle = self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Sends the waiting messages, as far as the limits, their ordering keys and their ids allow."""
        self._flush_handle = None
        self._flushed_at = self._loop.time()
        while self.is_stopped and self._waiting:
            self._waiting.popleft().caller.set_exception(_earlier_message_failed())
        while len(self._calls) < self._limits.calls_in_flight and (batch := self._next_batch()):
            self._start(batch)
        if not self._calls and not self._is_idle:
            self._is_idle = True
            if self._expiry is not None:
                self._expiry.cancel()
                self._expiry = None
            self._stub.writes.end()
            self._on_idle()

    def _next_batch(self) -> list[_Entry]:
        batch: list[_Entry] = []
        held_back: list[_Entry] = []
        size, waiting = 0, self._waiting
        blocked = self._keys_in_flight.copy()
        while waiting and len(batch) < self._limits.call_messages_max:
            entry = waiting.popleft()
            if entry.caller.done():
                continue
            if blocked and not blocked.isdisjoint(keys := _keys_of([entry.message])):
                # A later message must not overtake it by its other key.
                blocked |= keys
                held_back.append(entry)
                continue
            size += entry.message.ByteSize() + FRAMING_BYTES
            if batch and size > self._limits.call_bytes_max:
                held_back.append(entry)
                break
            batch.append(entry)
        waiting.extendleft(reversed(held_back))
        return batch

    def _start(self, batch: list[_Entry]) -> None:
        messages = [entry.message for entry in batch]
        request = proto.PublishRequest(messages=messages)
        request.MergeFrom(self._template)
        deadline = max(entry.deadline for entry in batch)
        if deadline == math.inf:
            deadline = self._stub.deadline()
        keys = _keys_of(messages)
        self._keys_in_flight |= keys
        call = Call(self._stub.rpc, request, deadline)
        self._calls[call] = deadline, batch
        Background(
            partial(self._send, call, request, self._stub.number(request), keys), self._stub.telemetry.log
        )

    async def _send(
        self, call: Call, request: proto.PublishRequest, producer: Producer, keys: set[str]
    ) -> None:
        _, batch = self._calls[call]
        try:
            with _tracing.use_context(self._stub.telemetry.tracing.context_of(batch[0].message)):
                self._resolve(batch, results_of(request, await call.run()))
        except Exception as raised:
            error = raised if isinstance(raised, BbqError) else fatal_error("a publish", raised)
            for entry in batch:
                if not entry.caller.done():
                    entry.caller.set_exception(error.copy())
        producer.confirm(request)
        del self._calls[call]
        self._keys_in_flight -= keys
        if self._flush_handle is not None:
            self._flush_handle.cancel()
        # After the callers that were just woken, so that their next messages join the call. Tasks run in the
        # next iteration of the event loop, and threads in the one after it.
        self._flush_handle = self._loop.call_soon(self._flush_soon)

    def _resolve(self, batch: list[_Entry], results: Sequence[proto.PublishResult]) -> None:
        left_over = []
        for entry, result in zip(batch, results, strict=True):
            if entry.caller.done():
                continue
            if not result.HasField("error"):
                entry.caller.set_result(result)
            elif result.error.reason == "BATCH_FULL" and entry is not batch[0]:
                # Only the company of the others kept it out.
                left_over.append(entry)
                self._expire_at(entry.deadline)
            else:
                entry.caller.set_exception(refusal_error(result.error))
        self._waiting.extendleft(reversed(left_over))

    def _expire_at(self, deadline: float) -> None:
        """One timer serves all messages, because a timer each would cost more than the rest of their way."""
        if deadline < (math.inf if self._expiry is None else self._expiry.when()):
            if self._expiry is not None:
                self._expiry.cancel()
            self._expiry = self._loop.call_at(deadline, self._expire)

    def _expire(self) -> None:
        self._expiry, now = None, self._loop.time()
        outage = next((call.outage for call in self._calls if call.outage), None)
        previous = next((call.previous for call in self._calls if call.previous), None)
        timeout = DeadlineExceeded("earlier publishes were not confirmed before the deadline")._after(
            previous
        )
        unsent = (self._stub.rpc.channel.failure or outage or timeout).copy()
        unanswered = (outage or DeadlineExceeded("no response before the deadline")._after(previous)).copy()
        # A call goes on for its other messages, and may still store those that expire.
        unsent.is_unprocessed, unanswered.is_unprocessed = True, False
        sent = (
            (entry, unanswered)
            for deadline, batch in self._calls.values()
            for entry in batch
            if entry.deadline + DEADLINE_SLACK < deadline
        )
        for entry, error in chain(((entry, unsent) for entry in self._waiting), sent):
            if entry.caller.done():
                continue
            if entry.deadline <= now:
                entry.caller.set_exception(error.copy()._with_storage_outcome())
            else:
                self._expire_at(entry.deadline)
