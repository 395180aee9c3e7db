"""Batched publishing.

`AsyncPublisher` is the public, pipelined publisher. `PublishCoalescer` batches concurrent calls of
`AsyncClient.publish`.

Invariant: an invalid message fails alone. A rejected batch is bisected until that message is isolated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from . import _tracing, proto
from ._batcher import Batcher
from ._rpc import Call, Deadline, Rpc, StallTimeout
from ._stub import QueueStub
from .errors import BbqError, Closed, DeadlineExceeded, Internal, InvalidArgument
from .message import Message, Published, to_wire

Item = TypeVar("Item")

# Error reasons that a single message of a batch can cause. So can any INVALID_ARGUMENT.
_PER_MESSAGE_REASONS = frozenset(
    {
        "PRIORITY_NOT_SUPPORTED",
        "ORDERING_KEY_NOT_SUPPORTED",
        "DEDUPLICATION_DISABLED",
        "LIMIT_EXCEEDED",
        "REQUEST_TOO_LARGE",
        "TOO_MANY_DELAYED_MESSAGES",
        "TOO_MANY_DEDUPLICATION_IDS",
    }
)
# An upper bound on the bytes that a message's tag and length add to a request.
FRAMING_BYTES = 8
# Seconds between scans for expired messages. A timer per message would add 10 % to the cost of a publish.
EXPIRY_SCAN_INTERVAL = 0.05


class AsyncPublisher:
    """Publishes to one queue in batches. Create it with `AsyncClient.publisher`.

    Messages are stored in the order of `publish`, unless `calls_in_flight` is above 1.
    """

    def __init__(
        self,
        stub: QueueStub,
        queue: str,
        call_messages_max: int,
        call_bytes_max: int,
        calls_in_flight: int,
        unconfirmed_max: int,
    ) -> None:
        self._stub, self._queue = stub, queue
        self._permits = max(unconfirmed_max, 1)
        self._changed = asyncio.Event()
        self._first_error: BaseException | None = None
        self._closed = False
        self._batcher: Batcher[proto.Message, Published] = Batcher(
            self._call,
            items_max=max(call_messages_max, 1),
            bytes_max=call_bytes_max,
            calls_max=max(calls_in_flight, 1),
        )

    async def publish(self, message: Message | bytes | str) -> asyncio.Future[Published]:
        """Enqueues a message, waiting while `unconfirmed_max` are pending. Returns its confirmation.

        The message is published whether or not the returned future is awaited.
        """
        wire = to_wire(message)
        while self._permits == 0 and not self._closed:
            self._changed.clear()
            await self._changed.wait()
        if self._closed:
            raise _closed()
        span = _tracing.send(self._queue, [wire])
        future = self._put(wire)
        span.end_with(future)
        return future

    def _put(self, message: proto.Message) -> asyncio.Future[Published]:
        if self._closed:
            raise _closed()
        self._permits -= 1
        future = self._batcher.put(message, message.ByteSize() + FRAMING_BYTES)
        future.add_done_callback(self._on_result)
        return future

    async def flush(self) -> None:
        """Waits for all enqueued messages, then raises the first error since the last flush."""
        await self._batcher.flushed()
        failed, self._first_error = self._first_error, None
        if failed is not None:
            raise failed

    async def close(self) -> None:
        """Stops accepting messages, and flushes. Closing the client also closes its publishers."""
        self._end()
        await self.flush()

    def _end(self) -> None:
        self._closed = True
        self._changed.set()

    async def _drain(self) -> None:
        """Closes, and raises the first error of a pending message. Earlier errors are left for `flush`."""
        self._end()
        before, self._first_error = self._first_error, None
        try:
            await self.flush()
        finally:
            self._first_error = before

    async def __aenter__(self) -> AsyncPublisher:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self.close()

    def _on_result(self, future: asyncio.Future[Published]) -> None:
        self._permits += 1
        self._changed.set()
        if not future.cancelled() and self._first_error is None:
            self._first_error = future.exception()

    async def _call(self, messages: list[proto.Message]) -> list[Published | BaseException]:
        with _tracing.use_context(_tracing.context_of(messages[0])):
            return await _publish_bisecting(
                messages, lambda part: self._stub.publish_to_queue(self._queue, part), _may_be_one_message
            )


class PendingPublish:
    """A message of `AsyncClient.publish`, with its deadline and the latest call that carried it."""

    __slots__ = ("call", "end", "message", "result", "timeout")

    def __init__(self, message: proto.Message, now: float, timeout: float) -> None:
        self.message, self.end, self.timeout = message, now + timeout, timeout
        self.call: Call[proto.PublishResponse] | None = None
        self.result: asyncio.Future[Published]

    def due(self, moved_at: float) -> float:
        """When it expires. The default deadline waits for large calls: its own, or those ahead of it."""
        return max(self.end, moved_at + self.timeout) if isinstance(self.timeout, StallTimeout) else self.end

    def expire(self) -> None:
        text = "earlier publishes to this queue were still pending at the deadline; nothing was stored"
        self.result.set_exception(
            self.call.deadline_error() if self.call else DeadlineExceeded(text, unprocessed=True)
        )


class PublishCoalescer:
    """Lets concurrent `AsyncClient.publish` calls to one queue share RPCs.

    Each message fails at its own deadline, independently of the others in its call. A retry omits expired
    messages, unless an attempt may have been processed: the server deduplicates only an identical request.
    `on_idle` is called when no messages remain.
    """

    def __init__(
        self,
        rpc: Rpc,
        queue: str,
        *,
        items_max: int,
        bytes_max: int,
        calls_max: int,
        on_idle: Callable[[], object],
    ) -> None:
        self._rpc, self._queue = rpc, queue
        self._loop = asyncio.get_running_loop()
        # All pending messages, plus those that completed since the last scan.
        self._pending: list[PendingPublish] = []
        self._batcher: Batcher[PendingPublish, Published] = Batcher(
            lambda batch: _publish_bisecting(batch, self._publish, _may_be_one_message_or_full),
            items_max=items_max,
            bytes_max=bytes_max,
            calls_max=calls_max,
            on_idle=on_idle,
        )

    def put(self, message: proto.Message, deadline: float) -> asyncio.Future[Published]:
        """Enqueues a message. The future resolves on confirmation, or fails after `deadline` seconds."""
        entry = PendingPublish(message, self._loop.time(), deadline)
        entry.result = self._batcher.put(entry, message.ByteSize())
        if not self._pending:
            self._loop.call_later(EXPIRY_SCAN_INTERVAL, self._expire_overdue)
        self._pending.append(entry)
        return entry.result

    def _expire_overdue(self) -> None:
        now = self._loop.time()
        for entry in self._pending:
            if entry.end <= now and not entry.result.done() and entry.due(self._rpc.moved_at) <= now:
                entry.expire()
        self._pending = [entry for entry in self._pending if not entry.result.done()]
        if self._pending:
            self._loop.call_later(EXPIRY_SCAN_INTERVAL, self._expire_overdue)

    async def _publish(self, entries: list[PendingPublish]) -> list[Published]:
        """Makes one call. Expired messages get a placeholder result, which is never read."""
        request = proto.PublishRequest(queue=self._queue)
        sent: list[PendingPublish] = []

        def rebuild() -> bool:
            sent[:] = [entry for entry in entries if not entry.result.done()]
            del request.messages[:]
            request.messages.extend(entry.message for entry in sent)
            return bool(sent)

        end = max(entry.due(self._rpc.moved_at) for entry in entries)
        is_absolute = not any(isinstance(entry.timeout, StallTimeout) for entry in entries)
        call = Call(self._rpc, request, Deadline(end, is_absolute), rebuild)
        for entry in entries:
            entry.call = call
        async with self._rpc.producer.sequenced(request):
            with _tracing.use_context(_tracing.context_of(entries[0].message)):
                results = (await call.run()).results
        if len(results) != len(sent):
            raise Internal("the publish response does not have one result per message")
        published = [Published(result.sequence, result.duplicate) for result in results]
        if len(sent) == len(entries):
            return published
        by_entry = dict(zip(sent, published, strict=True))
        return [by_entry.get(entry, Published(0, False)) for entry in entries]


def _closed() -> Closed:
    return Closed("the publisher is closed; nothing was stored", unprocessed=True)


async def _publish_bisecting(
    messages: list[Item],
    publish: Callable[[list[Item]], Awaitable[list[Published]]],
    should_bisect: Callable[[BbqError], bool],
) -> list[Published | BaseException]:
    """Publishes a batch. If one message may have caused a rejection, retries each half separately."""
    try:
        return list(await publish(messages))
    except BbqError as error:
        if len(messages) == 1 or not should_bisect(error):
            return [error] * len(messages)
    # A publish is atomic, so nothing was stored. Sending the halves in turn keeps the order.
    half = len(messages) // 2
    return [
        *await _publish_bisecting(messages[:half], publish, should_bisect),
        *await _publish_bisecting(messages[half:], publish, should_bisect),
    ]


def _may_be_one_message(error: BbqError) -> bool:
    return isinstance(error, InvalidArgument) or error.reason in _PER_MESSAGE_REASONS


def _may_be_one_message_or_full(error: BbqError) -> bool:
    """For independent messages, QUEUE_FULL is also worth bisecting: some of them may still fit."""
    return _may_be_one_message(error) or error.reason == "QUEUE_FULL"
