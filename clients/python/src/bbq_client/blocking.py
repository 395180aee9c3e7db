"""The blocking client, for programs without an event loop.

It runs an `AsyncClient` on an event loop in a background thread, and each method waits for its async
counterpart. The documentation of arguments and errors is in `AsyncClient`.
"""

from __future__ import annotations

import asyncio
import atexit
import copy
import os
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeVar, Unpack

from google.protobuf.message import Message as WireMessage

from . import _tracing, proto
from ._schema import Request, StreamRequest
from ._threads import run_in, stopped_by_signals
from .client import DEADLINE, AsyncClient
from .delivery import Delivery
from .errors import BbqError, Closed, ReceiptError
from .message import Message, Nack, Published, Seconds, to_wire
from .profile import Profile
from .publisher import AsyncPublisher
from .settings import Settings
from .subscription import AsyncSubscription, ConsumerOptions, SubscribeOptions
from .worker import GRACE, Handler, Worker

Result = TypeVar("Result")
Response = TypeVar("Response", bound=WireMessage)


class Client:
    """A thread-safe client whose calls block. Create it with `Client.connect()`; see `AsyncClient`."""

    def __init__(
        self, profile: Profile | str | os.PathLike[str] | None = None, *, wait: float = DEADLINE
    ) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="bbq-client", daemon=True)
        self._thread.start()
        self._closing = threading.Lock()
        # A program may exit without `close`, and the loop must stop before the interpreter shuts down.
        atexit.register(self._stop)
        try:
            self._client = self._run(_connect(profile, wait))
        except BaseException:
            self._stop()
            raise

    @classmethod
    def connect(
        cls, profile: Profile | str | os.PathLike[str] | None = None, *, wait: float = DEADLINE
    ) -> Client:
        """Connects with a profile or a profile file, by default that of `Profile.find()`.

        Waits up to `wait` seconds for the server to come up, then raises ConnectFailed.
        """
        return cls(profile, wait=wait)

    def _run(self, call: Coroutine[Any, Any, Result]) -> Result:
        if not self._thread.is_alive():
            call.close()
            raise Closed("the client is closed", unprocessed=True)
        return run_in(self._loop, call)

    def with_deadline(self, seconds: float) -> Client:
        """Returns a client that shares this connection and has another deadline for its calls."""
        return self._with(self._client.with_deadline(seconds))

    def with_consumer_name(self, name: str) -> Client:
        """Returns a client that shares this connection and appears under `name` in `bbq leases`."""
        return self._with(self._client.with_consumer_name(name))

    def _with(self, other: AsyncClient) -> Client:
        client = copy.copy(self)
        client._client = other
        return client

    def close(self) -> None:
        """See `AsyncClient.close`."""
        self._close(sys.exception())

    def _close(self, cause: BaseException | None) -> None:
        with self._closing:
            if self._thread.is_alive():
                try:
                    self._run(self._client._close(cause))
                finally:
                    self._stop()

    def _stop(self) -> None:
        atexit.unregister(self._stop)
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(_cancel_all(), self._loop)
            self._thread.join()
            self._loop.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._close(error)

    def call(self, request: Request[Response], *, deadline: float | None = None) -> Response:
        """Makes any unary call of the API."""
        return self._run(self._client.call(request, deadline=deadline))

    def stream(self, request: StreamRequest[Response]) -> Iterator[Response]:
        """Makes any server-streaming call of the API."""
        return self._iterate(self._client.stream(request))

    def _iterate(self, stream: AsyncIterator[Result]) -> Iterator[Result]:
        try:
            while (response := self._run(_next(stream))) is not None:
                yield response
        finally:
            self._run(stream.aclose())  # type: ignore[attr-defined]

    def publish(self, queue: str, message: Message | bytes | str) -> int:
        """Publishes one message, waits for the confirmation and returns its sequence number."""
        return self._run(self._client.publish(queue, message))

    def publish_all(self, queue: str, messages: Sequence[Message | bytes | str]) -> list[Published]:
        """Publishes messages atomically and in order."""
        return self._run(self._client.publish_all(queue, messages))

    def publish_to_topic(
        self, topic: str, routing_key: str, messages: Sequence[Message | bytes | str]
    ) -> list[dict[str, int]]:
        """Publishes to a topic atomically. Returns, per message, its sequence number in each queue."""
        return self._run(self._client.publish_to_topic(topic, routing_key, messages))

    def publisher(
        self,
        queue: str,
        *,
        call_messages_max: int = 1_000,
        call_bytes_max: int = 1024 * 1024,
        calls_in_flight: int = 1,
        unconfirmed_max: int = 10_000,
    ) -> Publisher:
        """Creates a publisher that batches automatically. See `AsyncClient.publisher`."""

        async def create() -> AsyncPublisher:
            # The blocking `Publisher` enforces `unconfirmed_max` itself.
            return self._client.publisher(
                queue,
                call_messages_max=call_messages_max,
                call_bytes_max=call_bytes_max,
                calls_in_flight=calls_in_flight,
            )

        return Publisher(self, self._run(create()), unconfirmed_max)

    def subscribe(self, queue: str, **options: Unpack[SubscribeOptions]) -> Subscription:
        """Returns an iterator over a queue's deliveries. End it with `close` or a `with` block."""

        async def subscribe() -> AsyncSubscription:
            return self._client.subscribe(queue, **options)

        return Subscription(self, self._run(subscribe()))

    def work(
        self,
        queue: str,
        handler: Handler,
        *,
        concurrency: int = 8,
        grace: float = GRACE,
        **options: Unpack[ConsumerOptions],
    ) -> None:
        """Calls `handler` for each message, in `concurrency` threads, until SIGTERM, SIGINT or `close`.

        An async handler runs on the client's event loop and must not call this blocking client.
        See `AsyncClient.work`.
        """

        worker = Worker(self._client.subscribe, queue, handler, concurrency, grace, options)
        with stopped_by_signals(lambda: self._loop.call_soon_threadsafe(worker.stop)):
            self._run(self._client._run(worker))

    def receive(
        self, queue: str, *, max_messages: int = 1, wait: Seconds = 0, lease: Seconds | None = None
    ) -> list[Delivery]:
        """Waits up to `wait` seconds for messages. Their leases are not extended automatically."""
        received = self._run(self._client.receive(queue, max_messages=max_messages, wait=wait, lease=lease))
        return [Delivery(delivery, self._loop) for delivery in received]

    def ack(self, queue: str, receipts: Sequence[str]) -> list[ReceiptError]:
        """Acks messages by receipt. Returns an error for each receipt that the server rejected."""
        return self._run(self._client.ack(queue, receipts))

    def nack(self, queue: str, receipts: Sequence[str], how: Nack = Nack()) -> list[ReceiptError]:
        """Nacks messages by receipt. Returns an error for each receipt that the server rejected."""
        return self._run(self._client.nack(queue, receipts, how))

    def extend(self, queue: str, receipts: Sequence[str], lease: Seconds | None = None) -> list[ReceiptError]:
        """Extends leases to `lease` seconds from now. Returns an error for each rejected receipt."""
        return self._run(self._client.extend(queue, receipts, lease))

    def ensure_queue(self, name: str, **settings: Unpack[Settings]) -> None:
        """Creates the queue, or updates those of the given settings that differ."""
        self._run(self._client.ensure_queue(name, **settings))

    def create_binding(
        self, topic: str, queue: str, pattern: str = "", attributes: dict[str, str] | None = None
    ) -> None:
        """Binds a queue to a topic, and creates the topic if necessary."""
        self._run(self._client.create_binding(topic, queue, pattern, attributes))

    def delete_binding(
        self, topic: str, queue: str, pattern: str = "", attributes: dict[str, str] | None = None
    ) -> None:
        """Deletes the binding that was created with exactly these arguments."""
        self._run(self._client.delete_binding(topic, queue, pattern, attributes))

    def watch_stats(
        self, queue: str = "", *, prefix: str = "", interval: Seconds | None = None
    ) -> Iterator[proto.WatchStatsResponse]:
        """Yields reports of queue depths and rates until the iterator is closed."""
        return self._iterate(self._client.watch_stats(queue, prefix=prefix, interval=interval))


class Publisher:
    """Publishes to one queue in batches. Thread-safe. Create it with `Client.publisher`."""

    def __init__(self, client: Client, publisher: AsyncPublisher, unconfirmed_max: int) -> None:
        self._client, self._publisher = client, publisher
        self._permits = threading.BoundedSemaphore(max(unconfirmed_max, 1))
        # Messages on their way to the event loop, which is woken once for many of them.
        self._outbox: deque[tuple[proto.Message, Future[Published]]] = deque()
        self._is_scheduled = self._closed = False

    def publish(self, message: Message | bytes | str) -> Future[Published]:
        """Enqueues a message, blocking while `unconfirmed_max` are pending. Returns its confirmation."""
        wire = to_wire(message)
        self._permits.acquire()
        if self._closed or not self._client._thread.is_alive():
            self._permits.release()
            raise Closed("the publisher is closed; nothing was stored", unprocessed=True)
        confirmed: Future[Published] = Future()
        # Makes the future uncancellable, because the message is sent regardless.
        confirmed.set_running_or_notify_cancel()
        _tracing.send(self._publisher._queue, [wire]).end_with(confirmed)
        self._outbox.append((wire, confirmed))
        if not self._is_scheduled:
            self._is_scheduled = True
            self._client._loop.call_soon_threadsafe(self._drain_outbox)
        return confirmed

    def _drain_outbox(self) -> None:
        # Reset first, so that a message appended after the loop below schedules another run.
        self._is_scheduled = False
        while self._outbox:
            wire, confirmed = self._outbox.popleft()
            try:
                self._publisher._put(wire).add_done_callback(partial(self._confirm, confirmed=confirmed))
            except BbqError as error:
                self._permits.release()
                confirmed.set_exception(error)

    def _confirm(self, outcome: asyncio.Future[Published], confirmed: Future[Published]) -> None:
        self._permits.release()
        if error := outcome.exception():
            confirmed.set_exception(error)
        else:
            confirmed.set_result(outcome.result())

    def flush(self) -> None:
        """Waits for all enqueued messages, then raises the first error since the last flush."""

        async def flush() -> None:
            self._drain_outbox()
            await self._publisher.flush()

        self._client._run(flush())

    def close(self) -> None:
        """Stops accepting messages, and flushes. Closing the client also closes its publishers."""
        self._closed = True
        self.flush()

    def __enter__(self) -> Publisher:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()


class Subscription:
    """An iterator over deliveries. Create it with `Client.subscribe`; see `AsyncSubscription`."""

    def __init__(self, client: Client, subscription: AsyncSubscription) -> None:
        self._client, self._subscription = client, subscription

    def __iter__(self) -> Iterator[Delivery]:
        return self

    def __next__(self) -> Delivery:
        delivery = self._client._run(_next(self._subscription))
        if delivery is None:
            raise StopIteration
        return Delivery(delivery, self._client._loop)

    def close(self) -> None:
        """See `AsyncSubscription.close`."""
        self._client._run(self._subscription._close(sys.exception()))

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._client._run(self._subscription._close(error))


async def _connect(profile: Profile | str | os.PathLike[str] | None, wait: float) -> AsyncClient:
    return await AsyncClient.connect(profile, wait=wait)


async def _next(iterator: Any) -> Any:
    return await anext(iterator, None)


async def _cancel_all() -> None:
    """Cancels all tasks of the running loop, then stops the loop."""
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=1)
    asyncio.get_running_loop().stop()
