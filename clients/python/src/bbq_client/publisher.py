"""Batched publishing.

`AsyncPublisher` is the public publisher. It has a `Pipeline` in each process and event loop that uses it.

Invariants:
- An invalid message fails alone. A rejected batch is bisected until that message is isolated.
- A pipeline keeps each message until it is confirmed or has failed, even if its tasks are cancelled. It
  counts the failures until a flush has raised one.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from . import _tracing, proto
from ._batcher import Batcher
from ._stub import QueueStub
from .errors import BbqError, Closed, InvalidArgument, LoopStopped
from .message import Message, Published, to_wire

# Error reasons that a single message of a batch can cause. So can any INVALID_ARGUMENT.
_PER_MESSAGE_REASONS = frozenset(
    {
        "PRIORITY_NOT_SUPPORTED",
        "ORDERING_KEY_NOT_SUPPORTED",
        "FAIRNESS_KEY_NOT_SUPPORTED",
        "DEDUPLICATION_DISABLED",
        "LIMIT_EXCEEDED",
        "REQUEST_TOO_LARGE",
        "TOO_MANY_DELAYED_MESSAGES",
        "TOO_MANY_DEDUPLICATION_IDS",
    }
)
# An upper bound on the bytes that a message's tag and length add to a request.
FRAMING_BYTES = 8


class Limits(NamedTuple):
    """See `AsyncClient.publisher`."""

    call_messages_max: int = 1_000
    call_bytes_max: int = 1024 * 1024
    calls_in_flight: int = 1
    unconfirmed_max: int = 10_000


class AsyncPublisher:
    """Publishes to one queue in batches. Create it with `AsyncClient.publisher`.

    Messages are stored in the order of `publish`, unless `calls_in_flight` is above 1. In a forked child it
    starts empty: pending messages are sent by the parent alone.
    """

    def __init__(self, find: Callable[[AsyncPublisher], Pipeline], queue: str, limits: Limits) -> None:
        """`find` returns this publisher's pipeline on the running loop."""
        self._find, self._queue, self._limits = find, queue, limits
        self._last: Pipeline | None = None
        self._is_closed = False

    def __getstate__(self) -> dict[str, object]:
        return {**vars(self), "_last": None}

    def _pipeline(self) -> Pipeline:
        if self._last is None or not self._last.is_current:
            self._last = self._find(self)
        return self._last

    async def publish(self, message: Message | bytes | str) -> asyncio.Future[Published]:
        """Enqueues a message, waiting while `unconfirmed_max` are pending. Returns its confirmation.

        The message is published whether or not the returned future is awaited.
        """
        wire, pipeline = to_wire(message), self._pipeline()
        if pipeline.is_full:
            await pipeline.wait_for_room()
        if self._is_closed or pipeline.is_closed:
            raise closed_error()
        span = _tracing.send(self._queue, [wire])
        future = pipeline.put(wire)
        span.end_with(future)
        return future

    async def flush(self) -> None:
        """Waits for all enqueued messages, then raises the first error since the last flush."""
        await self._pipeline().flush()

    async def close(self) -> None:
        """Stops accepting messages, and flushes. Closing the client also closes its publishers."""
        self._is_closed = True
        if self._last is not None:
            self._pipeline().close()
            await self.flush()

    async def __aenter__(self) -> AsyncPublisher:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self.close()


class Pipeline:
    """A publisher's messages on one event loop. It is in `busy` while it has messages or failures."""

    def __init__(self, stub: QueueStub, queue: str, limits: Limits, busy: set[Pipeline]) -> None:
        self._stub, self.queue, self._limits, self._busy = stub, queue, limits, busy
        self._loop = asyncio.get_running_loop()
        self._permits = max(limits.unconfirmed_max, 1)
        self._changed = asyncio.Event()
        self.is_closed = False
        # Messages from other threads, each with the callback for its outcome. See `put_from_thread`.
        self._inbox: deque[tuple[proto.Message, Callable[[Published | BaseException], object]]] = deque()
        self._is_scheduled = False
        # The messages without an outcome by their id, in order.
        self._unconfirmed: dict[int, proto.Message] = {}
        # The requests without a response, and their messages.
        self._in_flight: dict[int, tuple[proto.PublishRequest, list[proto.Message]]] = {}
        # Since the last flush: the number of failed messages, and the first error.
        self._failed = 0
        self._first_error: BaseException | None = None
        # The first error since `drain` began.
        self._drain_error: BaseException | None = None
        self._batcher: Batcher[proto.Message, Published] = Batcher(
            self._call,
            items_max=max(limits.call_messages_max, 1),
            bytes_max=limits.call_bytes_max,
            calls_max=max(limits.calls_in_flight, 1),
        )

    @property
    def is_current(self) -> bool:
        """Whether it belongs to the running loop and to this process."""
        return self._loop is asyncio.get_running_loop() and not self._stub.process.is_inherited

    @property
    def is_full(self) -> bool:
        return self._permits <= len(self._inbox) and not self.is_closed

    @property
    def has_backlog(self) -> bool:
        return bool(self._unconfirmed)

    async def wait_for_room(self) -> None:
        while self.is_full:
            self._changed.clear()
            await self._changed.wait()

    def put(self, message: proto.Message) -> asyncio.Future[Published]:
        self._permits -= 1
        self._unconfirmed[id(message)] = message
        self._busy.add(self)
        future = self._batcher.put(message, message.ByteSize() + FRAMING_BYTES)
        future.add_done_callback(self._on_result)
        return future

    def put_from_thread(
        self, message: proto.Message, on_done: Callable[[Published | BaseException], object]
    ) -> bool:
        """Like `put`, from any thread. The loop is woken once for many messages. False if it is closed."""
        self._inbox.append((message, on_done))
        if self.is_closed:
            # If the entry is gone, `close` has taken it.
            with suppress(ValueError, IndexError):
                self._inbox.remove((message, on_done))
                return False
        elif not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon_threadsafe(self._empty_inbox)
        return True

    def _empty_inbox(self) -> None:
        # Reset first, so that a message appended after the loop below schedules another run.
        self._is_scheduled = False
        with suppress(IndexError):
            while True:
                message, on_done = self._inbox.popleft()
                self.put(message).add_done_callback(partial(_pass_outcome, on_done))

    def close(self) -> None:
        """Stops accepting messages."""
        self.is_closed = True
        self._changed.set()
        self._empty_inbox()

    async def flush(self) -> None:
        self._empty_inbox()
        await self._batcher.flushed()
        failed, self._first_error, self._failed = self._first_error, None, 0
        self._leave_if_idle()
        if failed is not None:
            raise failed

    async def drain(self) -> BaseException | None:
        """Closes, waits for the pending messages, and returns the first error among them."""
        self._drain_error = None
        self.close()
        await self._batcher.flushed()
        return self._drain_error

    def take_losses(self) -> tuple[int, BaseException | None]:
        """Forgets the messages that are unconfirmed or have failed. Returns their number, and an error."""
        count = len(self._inbox) + len(self._unconfirmed) + self._failed
        self._unconfirmed, self._failed = {}, 0
        return count, self._first_error

    async def resend(self, stub: QueueStub) -> None:
        """Sends the backlog through `stub`, after this pipeline's own tasks have stopped."""
        self._first_error = self._first_error if self._failed else None
        for request, messages in list(self._in_flight.values()):
            try:
                # The server recognizes the same request, and stores it only once.
                await stub.rpc.call(request, stub.deadline)
                self._record(messages, None)
            except BbqError as error:
                if not (error.is_unprocessed and may_be_one_message(error)):
                    self._record(messages, error)
        self._in_flight.clear()
        other = Pipeline(stub, self.queue, self._limits, set())
        sent = [(message, other.put(message)) for message in self._unconfirmed.values()]
        await other.drain()
        for message, future in sent:
            self._record([message], future.exception())

    def _on_result(self, future: asyncio.Future[Published]) -> None:
        self._permits += 1
        self._changed.set()
        if not future.cancelled() and isinstance(error := future.exception(), LoopStopped):
            self._first_error = self._first_error or error

    async def _call(self, messages: list[proto.Message]) -> list[Published | BaseException]:
        with _tracing.use_context(_tracing.context_of(messages[0])):
            outcomes = await self._publish_bisecting(messages)
        for message, outcome in zip(messages, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                self._record([message], outcome)
        return outcomes

    async def _publish_bisecting(self, messages: list[proto.Message]) -> list[Published | BaseException]:
        """Publishes a batch. If one message may have caused a rejection, retries each half separately."""
        try:
            return list(await self._publish(messages))
        except Exception as error:
            if len(messages) == 1 or not (isinstance(error, BbqError) and may_be_one_message(error)):
                return [error] * len(messages)
        # A publish is atomic, so nothing was stored. Sending the halves in turn keeps the order.
        half = len(messages) // 2
        return await self._publish_bisecting(messages[:half]) + await self._publish_bisecting(messages[half:])

    async def _publish(self, messages: list[proto.Message]) -> list[Published]:
        request = proto.PublishRequest(queue=self.queue, messages=messages)
        self._in_flight[id(request)] = request, messages
        try:
            results = await self._stub.publish(request)
        except Exception:
            self._in_flight.pop(id(request), None)
            raise
        self._in_flight.pop(id(request), None)
        self._record(messages, None)
        return [Published(result.sequence, result.duplicate) for result in results]

    def _record(self, messages: list[proto.Message], error: BaseException | None) -> None:
        """Records that the messages are stored, or have failed with `error`."""
        count = sum(self._unconfirmed.pop(id(message), None) is not None for message in messages)
        if error is not None:
            self._failed += count
            self._first_error, self._drain_error = self._first_error or error, self._drain_error or error
        self._leave_if_idle()

    def _leave_if_idle(self) -> None:
        if not self._unconfirmed and not self._failed:
            self._busy.discard(self)


def _pass_outcome(
    on_done: Callable[[Published | BaseException], object], future: asyncio.Future[Published]
) -> None:
    on_done(future.exception() or future.result())


def closed_error() -> Closed:
    return Closed("the publisher is closed; nothing was stored", unprocessed=True)


def may_be_one_message(error: BbqError) -> bool:
    """Whether a single message of a call can have caused `error`, and the others may be sent again."""
    is_per_message = isinstance(error, InvalidArgument) or error.reason in _PER_MESSAGE_REASONS
    return is_per_message and error.is_unprocessed
