"""The publisher: many messages, few calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from . import _tracing, proto
from ._batcher import Batcher
from .errors import BbqError, Closed, InvalidArgument
from .message import Message, Published, to_wire

if TYPE_CHECKING:
    from types import TracebackType

    from .client import AsyncClient

Item = TypeVar("Item")

# Refusals that may be about one message of many; what is an INVALID_ARGUMENT may be too.
_ABOUT_ONE = frozenset(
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
# What a message takes in a request besides itself, at most.
FRAME = 8


class AsyncPublisher:
    """Publishes many messages to one queue; made by `AsyncClient.publisher`.

    Messages are stored in the order of `publish`, unless several calls may be in flight. No more than `unconfirmed_max` are between
    `publish` and their confirmation. A call that is refused because of one message is split until that one is alone.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        call_messages_max: int,
        call_bytes_max: int,
        calls_in_flight: int,
        unconfirmed_max: int,
    ) -> None:
        self._client, self._queue = client, queue
        self._room = max(unconfirmed_max, 1)
        self._news = asyncio.Event()
        self._failed: BaseException | None = None
        self._closed = False
        self._batcher: Batcher[proto.Message, Published] = Batcher(
            self._call,
            items_max=max(call_messages_max, 1),
            bytes_max=call_bytes_max,
            calls_max=max(calls_in_flight, 1),
        )

    async def publish(self, message: Message | bytes | str) -> asyncio.Future[Published]:
        """Waits for room, then takes the message. What is returned resolves once it is confirmed; the message is
        published whether or not that is awaited."""
        wire = to_wire(message)
        while self._room == 0 and not self._closed:
            self._news.clear()
            await self._news.wait()
        if self._closed:
            raise _closed()
        span = _tracing.send(self._queue, [wire])
        future = self._put(wire)
        span.last_until(future)
        return future

    def _put(self, message: proto.Message) -> asyncio.Future[Published]:
        if self._closed:
            raise _closed()
        self._room -= 1
        future = self._batcher.put(message, message.ByteSize() + FRAME)
        future.add_done_callback(self._confirmed)
        return future

    async def flush(self) -> None:
        """Waits until all that was taken is answered, and raises the first error since the last flush."""
        await self._batcher.flushed()
        failed, self._failed = self._failed, None
        if failed is not None:
            raise failed

    async def close(self) -> None:
        """Takes no more, and flushes. A client that is closed closes its publishers."""
        self._end()
        await self.flush()

    def _end(self) -> None:
        self._closed = True
        self._news.set()

    async def _drain(self) -> None:
        """Takes no more, and raises the first error of what was on its way: the one before is for `flush`."""
        self._end()
        before, self._failed = self._failed, None
        try:
            await self.flush()
        finally:
            self._failed = before

    async def __aenter__(self) -> AsyncPublisher:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def _confirmed(self, future: asyncio.Future[Published]) -> None:
        self._room += 1
        self._news.set()
        if not future.cancelled() and self._failed is None:
            self._failed = future.exception()

    async def _call(self, messages: list[proto.Message]) -> list[Published | BaseException]:
        with _tracing.within(_tracing.context_of(messages[0])):
            return await publish_apart(
                messages, lambda part: self._client._publish_to_queue(self._queue, part), _is_about_one
            )


def _closed() -> Closed:
    return Closed("the publisher is closed; nothing was stored", unprocessed=True)


async def publish_apart(
    messages: list[Item],
    publish: Callable[[list[Item]], Awaitable[list[Published]]],
    may_be_about_one: Callable[[BbqError], bool],
) -> list[Published | BaseException]:
    """Publishes messages in one call. If it is refused and that may be because of one message, the others still go."""
    try:
        return list(await publish(messages))
    except BbqError as error:
        if len(messages) == 1 or not may_be_about_one(error):
            return [error] * len(messages)
    # All or none: nothing of it was stored, so the halves may be sent, the first one first.
    half = len(messages) // 2
    return [
        *await publish_apart(messages[:half], publish, may_be_about_one),
        *await publish_apart(messages[half:], publish, may_be_about_one),
    ]


def _is_about_one(error: BbqError) -> bool:
    return isinstance(error, InvalidArgument) or error.reason in _ABOUT_ONE


def is_about_one_or_full(error: BbqError) -> bool:
    """The same where messages have nothing to do with each other: some may still fit into the queue."""
    return _is_about_one(error) or error.reason == "QUEUE_FULL"
