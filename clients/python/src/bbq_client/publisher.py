"""Ordered publishing in batches.

`AsyncPublisher` is the public publisher. It has a `Pipeline` in each process and event loop that uses it.

Invariants:
- A pipeline counts each message until it is confirmed, and each failure until the pipeline's error is raised.
- After a message has failed, no further call is made until `publish`, `flush` or `close` has raised the error.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NoReturn

from . import proto
from ._background import Condition
from ._batcher import Batcher, Limits
from ._stub import QueueStub
from .errors import BbqError, Closed, InvalidArgument
from .message import Message, Published, to_wire

OnDone = Callable[[Published | BbqError], object]


class AsyncPublisher:
    """Publishes to one queue in batches. Create it with `AsyncClient.publisher`.

    Messages are stored in the order of `publish`, unless `calls_in_flight` is above 1. In a forked child it
    starts empty: pending messages are sent by the parent alone.

    A publisher stops at its first failure, so that it leaves no gap in an ordered queue. Its next `publish`,
    `flush` or `close` raises that message's error once, with the counts `stored`, `not_stored` and `unknown`.
    The publisher then works again. Awaiting a confirmation does not count as having seen the error.
    """

    def __init__(
        self, find: Callable[[AsyncPublisher], Pipeline], queue: str, limits: Limits, unconfirmed_max: int
    ) -> None:
        """`find` returns this publisher's pipeline on the running loop."""
        self._find, self._queue, self._limits = find, queue, limits
        self._unconfirmed_max = unconfirmed_max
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

        The message is published whether or not the returned future is awaited. If an earlier message has
        failed, this raises the publisher's error instead, and the message is not stored.
        """
        pipeline = self._pipeline()
        try:
            wire = to_wire(message)
        except InvalidArgument as error:
            await pipeline.reject(error)
        if pipeline.must_wait:
            await pipeline.wait_until_ready()
        if self._is_closed or pipeline.is_closed:
            raise closed_error()
        span = pipeline.telemetry.tracing.send(self._queue, [wire])
        future: asyncio.Future[Published] = asyncio.get_running_loop().create_future()
        pipeline.put(wire, partial(_resolve, future))
        span.end_with(future)
        return future

    async def flush(self) -> None:
        """Waits for all enqueued messages, then raises the publisher's error if a message has failed."""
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

    def __init__(
        self, stub: QueueStub, queue: str, limits: Limits, unconfirmed_max: int, busy: set[Pipeline]
    ) -> None:
        self._stub, self.queue, self._unconfirmed_max, self._busy = stub, queue, unconfirmed_max, busy
        self._loop = stub.rpc.loop
        self._batcher = Batcher(stub, (queue, "", ""), limits, stop_at_refusal=True)
        self.telemetry = stub.telemetry
        self._changed = Condition()
        self.is_closed = False
        # Messages from other threads, each with the callback for its outcome. See `put_from_thread`.
        self._inbox: deque[tuple[proto.Message, OnDone]] = deque()
        self._is_scheduled = False
        # The number of messages so far, and the numbers of those without an outcome, oldest first.
        self._count = 0
        self._unconfirmed: dict[int, None] = {}
        # `_count` at the last flush or error. The next error counts the messages since then.
        self._reported_count = 0
        self._not_stored = self._unknown = 0
        # Set while the pipeline is stopped.
        self._first_error: BbqError | None = None

    @property
    def is_current(self) -> bool:
        """Whether it belongs to the running loop and to this process."""
        return self._loop is asyncio.get_running_loop() and not self._stub.process.is_inherited

    @property
    def must_wait(self) -> bool:
        """Whether the next message needs `wait_until_ready`: the pipeline is full or stopped."""
        if self.is_closed:
            return False
        return (
            self._first_error is not None
            or len(self._unconfirmed) + len(self._inbox) >= self._unconfirmed_max
        )

    async def wait_until_ready(self) -> None:
        """Waits for room. If the pipeline has stopped, raises its error, which counts the caller's message."""
        await self._changed.until(lambda: not self.must_wait or self._is_error_ready)
        if self._is_error_ready and not self.is_closed:
            self._count += 1
            self._not_stored += 1
            self._raise_error()

    @property
    def _is_error_ready(self) -> bool:
        """Whether the pipeline has stopped, and the counts are final."""
        if self._first_error is None or self._unconfirmed:
            return False
        return self.is_closed or not self._inbox

    def put(self, message: proto.Message, on_done: OnDone) -> None:
        self._count += 1
        self._unconfirmed[self._count] = None
        self._busy.add(self)
        self._batcher.add(message, math.inf, _Pending(self, self._count, on_done))

    def put_from_thread(self, message: proto.Message, on_done: OnDone) -> bool:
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
                self.put(*self._inbox.popleft())

    def close(self) -> None:
        """Stops accepting messages."""
        self.is_closed = True
        self._changed.notify()
        self._empty_inbox()

    async def flush(self) -> None:
        self._empty_inbox()
        last = self._count
        await self._changed.until(lambda: next(iter(self._unconfirmed), math.inf) > last)
        await self._changed.until(lambda: self._first_error is None or self._is_error_ready)
        self._raise_error()
        self._reported_count = max(self._reported_count, last)

    async def reject(self, error: BbqError) -> NoReturn:
        """Stops at a message that cannot be encoded, after the earlier messages. Raises the pipeline's error."""
        await self._changed.until(lambda: not self._unconfirmed and not self._inbox)
        self._count += 1
        self._not_stored += 1
        self._first_error = self._first_error or error
        self._batcher.is_stopped = True
        await self.flush()
        # Another caller has got the error with the counts.
        raise error

    def _raise_error(self) -> None:
        if (error := self.take_error()) is not None:
            raise error

    def take_error(self) -> BbqError | None:
        """Returns the error with which the pipeline has stopped, and lets the pipeline continue."""
        if not self._is_error_ready:
            return None
        error = self._error_with_counts()
        self._reported_count, self._not_stored, self._unknown = self._count, 0, 0
        self._first_error = None
        self._batcher.is_stopped = False
        self._busy.discard(self)
        self._changed.notify()
        return error

    def take_losses(self) -> tuple[int, BbqError | None]:
        """Forgets the messages that are unconfirmed or have failed. Returns their number, and an error."""
        count = len(self._inbox) + len(self._unconfirmed) + self._not_stored + self._unknown
        error, self._first_error = self._error_with_counts(), None
        self._unconfirmed, self._not_stored, self._unknown = {}, 0, 0
        return count, error

    def _error_with_counts(self) -> BbqError | None:
        if self._first_error is None:
            return None
        unknown = self._unknown + len(self._unconfirmed)
        stored = self._count - self._reported_count - self._not_stored - unknown
        # A copy, because the message's confirmation has the original.
        return self._first_error.copy()._with_counts(
            stored=stored, not_stored=self._not_stored, unknown=unknown
        )

    def record(self, number: int, error: BbqError | None) -> None:
        """Records that a message is stored, or has failed with `error`."""
        if number not in self._unconfirmed:
            return
        del self._unconfirmed[number]
        if error is not None:
            self._record_failure(error)
        self._changed.notify()
        if not self._unconfirmed and self._first_error is None:
            self._busy.discard(self)

    def _record_failure(self, error: BbqError) -> None:
        if error.is_unprocessed:
            self._not_stored += 1
        else:
            self._unknown += 1
        if self._first_error is not None:
            return
        self._first_error = error
        self._batcher.is_stopped = True
        # The caller may never use the publisher again. Closing reports the error by itself.
        if not self.is_closed:
            self.telemetry.log.warning(
                "%s: the publisher stops, because a message has failed: %s", self.queue, error._cause_text
            )


class _Pending:
    """The batcher's `Caller` for a publisher's message, which cannot be cancelled and has no deadline."""

    __slots__ = ("_number", "_on_done", "_pipeline")

    def __init__(self, pipeline: Pipeline, number: int, on_done: OnDone) -> None:
        self._pipeline, self._number, self._on_done = pipeline, number, on_done

    def done(self) -> bool:
        return False

    def set_result(self, result: proto.PublishResult) -> None:
        self._pipeline.record(self._number, None)
        self._on_done(Published(result.sequence, result.duplicate))

    def set_exception(self, error: BbqError) -> None:
        self._pipeline.record(self._number, error)
        self._on_done(error)


def _resolve(future: asyncio.Future[Published], outcome: Published | BbqError) -> None:
    if future.cancelled():
        return
    if isinstance(outcome, BbqError):
        future.set_exception(outcome)
        # `flush` reports it too, so asyncio need not log it if the future is never awaited.
        future.exception()
    else:
        future.set_result(outcome)


def closed_error() -> Closed:
    return Closed("the publisher is closed; nothing was stored", unprocessed=True)
