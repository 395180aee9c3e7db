"""The blocking client, for programs without an event loop.

It runs an `AsyncClient` on an event loop in a background thread, and each method waits for its async
counterpart. Each process that uses a client starts its own thread, which ends when the client is closed or
garbage collected. The documentation of arguments and errors is in `AsyncClient`.
"""

from __future__ import annotations

import copy
import os
import sys
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar, Unpack

from google.protobuf.message import Message as WireMessage

from . import _process, proto
from ._batcher import Target
from ._handling import Handler, Middleware
from ._liveness import LivenessFile, touching
from ._native import Hub, relay
from ._session import ConsumerOptions, SubscribeOptions
from ._signals import stopped_by_signals
from ._state import LoopState
from ._telemetry import TelemetryOptions
from ._threads import LoopThread, inherited_error, shared_loop
from .client import BYTES_MAX, DEADLINE, AsyncClient
from .delivery import Delivery
from .errors import Closed, InvalidArgument, LoopStopped, ReceiptError
from .jobs import Cancellation, MessageDetails, MessageStatus
from .message import Message, Nack, Published, Routes, Seconds, routes, to_wire
from .profile import Profile
from .publisher import AsyncPublisher, Pipeline, closed_error
from .settings import ScheduleSettings, Settings
from .subscription import AsyncSubscription
from .worker import CONCURRENCY, GRACE, Worker

Result = TypeVar("Result")


class Client:
    """A thread-safe client whose calls block. Create it with `Client.connect()`; see `AsyncClient`.

    It can be used after a fork, and pickled for another process. Under gevent, a call blocks only its
    greenlet.
    """

    def __init__(
        self, profile: Profile | str | os.PathLike[str] | None = None, **telemetry: Unpack[TelemetryOptions]
    ) -> None:
        """Creates a client whose first call connects, within that call's deadline. See `connect`."""
        self._client = AsyncClient(profile, **telemetry)

    @classmethod
    def connect(
        cls,
        profile: Profile | str | os.PathLike[str] | None = None,
        *,
        wait: float = DEADLINE,
        **telemetry: Unpack[TelemetryOptions],
    ) -> Client:
        """Connects with a profile or a profile file, by default that of `Profile.find()`.

        Waits up to `wait` seconds for the server to come up, then raises ConnectFailed. `TelemetryOptions`
        lists the other options.
        """
        client = cls(profile, **telemetry)
        try:
            client._run(client._client._connect(wait))
        except BaseException:
            client._stop(client._thread)
            raise
        return client

    @property
    def _thread(self) -> LoopThread:
        """The thread of this process, started on first use."""
        identity, process = self._client._identity, _process.current()
        thread: LoopThread | None = process.threads.get(identity.id)
        if thread is not None:
            return thread
        if identity.is_closed:
            raise LoopStopped("the client is closed", unprocessed=True)
        return shared_loop(identity.id)

    def _run(self, call: Coroutine[Any, Any, Result]) -> Result:
        try:
            thread = self._thread
        except Closed:
            call.close()
            raise
        return thread.run(call)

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
        """Shuts down this client and all clients that share its connection, in this process.

        Stops workers as SIGTERM does, and waits up to 10 s for the publishes and acks that have started.
        Later calls raise Closed. Raises the error of a publisher that has stopped, unless that publisher has
        raised it.
        """
        self._close(sys.exception())

    def _close(self, cause: BaseException | None) -> None:
        identity = self._client._identity
        thread: LoopThread | None = _process.current().threads.get(identity.id)
        if thread is not None and thread.is_on_loop:
            raise RuntimeError("`close` would block the client's event loop; call it from another thread")
        identity.is_closed = True
        if thread is not None:
            try:
                # Another thread may be closing it too.
                with suppress(LoopStopped):
                    thread.run(self._client._close(cause))
            finally:
                self._stop(thread)

    def _stop(self, thread: LoopThread) -> None:
        thread.stop()
        thread.process.threads.pop(self._client._identity.id, None)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._close(error)

    def call(self, request: WireMessage, *, deadline: float | None = None) -> Any:
        """Makes any unary call of the API."""
        return self._run(self._client.call(request, deadline=deadline))

    def stream(self, request: WireMessage) -> Iterator[Any]:
        """Makes any server-streaming call of the API."""
        return self._iterate(self._client.stream(request))

    def _iterate(self, stream: AsyncIterator[Result]) -> Iterator[Result]:
        thread = self._thread
        try:
            while (response := thread.run(_next(stream))) is not None:
                yield response
        finally:
            with suppress(Closed):
                thread.run(_close(stream))

    def publish(self, queue: str, message: Message | bytes | str) -> Published:
        """Publishes one message, and waits for the confirmation: its `sequence`, and `duplicate`.

        `message` is a body, or a `Message` to set attributes, a delay or an id too. A confirmed message is on
        disk, unless the queue's `durability` is "buffered".

        Raises NotFound if the queue does not exist, InvalidArgument for an invalid message, and
        ResourceExhausted if the message is too large or the queue, a quota or the disk is full. Transient
        failures are retried until the deadline, 30 s by default. After an error, the message may have been
        stored unless the error's `is_unprocessed` is true.
        """
        wire = to_wire(message)
        with self._client._telemetry.tracing.send(queue, [wire]) as span:
            result = self._publish((queue, "", ""), wire)
            span.set_message_id(result.sequence)
        return Published(result.sequence, result.duplicate)

    def _publish(self, target: Target, message: proto.Message) -> proto.PublishResult:
        """Needs no task, and leaves as little as possible to the one thread that all callers share."""
        client, thread = self._client, self._thread
        enqueue = partial(client._enqueue, target, message)
        state: LoopState | None = thread.process.states.get((client._identity.id, thread.loop))
        if state is None:
            return thread.wait(enqueue)
        return state.direct.publish(thread, target, message, client._deadline, enqueue)

    def publish_all(self, queue: str, messages: Sequence[Message | bytes | str]) -> list[Published]:
        """Publishes up to 10,000 messages atomically and in order. Raises like `publish`."""
        return self._run(self._client.publish_all(queue, messages))

    def publish_to_topic(self, topic: str, routing_key: str, message: Message | bytes | str) -> Routes:
        """Publishes one message to a topic. Returns its sequence number in each queue that got it."""
        wire = to_wire(message)
        with self._client._telemetry.tracing.send(topic, [wire]):
            return routes([self._publish(("", topic, routing_key), wire)])[0]

    def publish_all_to_topic(
        self, topic: str, routing_key: str, messages: Sequence[Message | bytes | str]
    ) -> list[Routes]:
        """Publishes to a topic atomically. Returns, per message, its sequence number in each queue."""
        return self._run(self._client.publish_all_to_topic(topic, routing_key, messages))

    def publisher(
        self,
        queue: str,
        *,
        call_messages_max: int = 1_000,
        call_bytes_max: int = BYTES_MAX,
        calls_in_flight: int = 1,
        unconfirmed_max: int = 10_000,
    ) -> Publisher:
        """Creates a publisher that batches automatically. See `AsyncClient.publisher`."""
        publisher = self._client.publisher(
            queue,
            call_messages_max=call_messages_max,
            call_bytes_max=call_bytes_max,
            calls_in_flight=calls_in_flight,
            unconfirmed_max=unconfirmed_max,
        )
        return Publisher(self, publisher)

    def subscribe(self, queue: str, **options: Unpack[SubscribeOptions]) -> Subscription:
        """Returns an iterator over a queue's deliveries. End it with `close` or a `with` block."""

        async def subscribe() -> AsyncSubscription:
            return self._client.subscribe(queue, **options)

        thread = self._thread
        return Subscription(thread, thread.run(subscribe()))

    def work(
        self,
        queue: str | Mapping[str, Handler],
        handler: Handler | None = None,
        *,
        concurrency: int | Mapping[str, int] = CONCURRENCY,
        grace: float = GRACE,
        middleware: Sequence[Middleware] = (),
        liveness_file: LivenessFile = None,
        **options: Unpack[ConsumerOptions],
    ) -> None:
        """Calls `handler` for each message, in `concurrency` threads, until SIGTERM, SIGINT or `close`.

        The message is acked when the handler returns. If the handler raises, the message is retried after
        the queue's backoff; see also `Permanent`, `RetryAfter` and `Snooze`. Lost connections and server
        restarts do not stop the worker. `AsyncClient.work` describes results, cancellation and middleware.

        Under gevent the threads are greenlets. An async handler runs on the client's event loop and must not
        call this blocking client.

        Args:
            queue: The name of a queue, or a dict from queue to handler.
            handler: A function that takes a `Delivery`. Omit it if `queue` is a dict.
            concurrency: How many handlers of each queue run at once: at least 1, and 8 by default. A dict
                such as `{"resize": 2}` sets the number for the queues that it names.
            grace: The seconds that running handlers may take after the worker is stopped. Default: 25.
            middleware: Wrappers around the handler, the first one outermost.
            liveness_file: A file that the worker touches every 5 s, unless a handler holds the GIL or blocks
                the event loop. Default: BBQ_LIVENESS_FILE, or else none.
            **options: See `ConsumerOptions`.

        Raises:
            BbqError: A subscription has failed for good, such as with NotFound for a missing queue.
            Aborted: Cancelled handlers have held all slots of a queue for `grace` seconds.
            FailedPrecondition: The liveness file cannot be created.
            Internal: A thread or task of the client has failed. Its exception is the `__cause__`.
        """
        worker = Worker(queue, handler, middleware, concurrency, grace, options)
        with touching(liveness_file, self._thread, Hub.current(), self._client._telemetry.log):
            self._work(worker)

    def _work(self, worker: Worker) -> None:
        thread = self._thread
        with stopped_by_signals(lambda: thread.call_soon(worker.stop)):
            thread.run(self._client._run(worker, thread, Hub.current()))

    def receive(
        self, queue: str, *, max_messages: int = 1, wait: Seconds = 0, lease: Seconds | None = None
    ) -> list[Delivery]:
        """Waits up to `wait` seconds for messages. Their leases are not extended automatically."""
        thread = self._thread
        received = thread.run(self._client.receive(queue, max_messages=max_messages, wait=wait, lease=lease))
        return [Delivery(delivery, thread) for delivery in received]

    def ack(self, queue: str, receipts: Sequence[str]) -> list[ReceiptError]:
        """Acks messages by receipt. Returns an error for each receipt that the server rejected."""
        return self._run(self._client.ack(queue, receipts))

    def nack(self, queue: str, receipts: Sequence[str], how: Nack = Nack()) -> list[ReceiptError]:
        """Nacks messages by receipt. Returns an error for each receipt that the server rejected."""
        return self._run(self._client.nack(queue, receipts, how))

    def extend(self, queue: str, receipts: Sequence[str], lease: Seconds | None = None) -> list[ReceiptError]:
        """Extends leases to `lease` seconds from now. Returns an error for each rejected receipt."""
        return self._run(self._client.extend(queue, receipts, lease))

    def get_message(self, queue: str, id: str) -> MessageStatus:
        """Returns the status of the newest message with this id. Raises MessageNotFound."""
        return self._run(self._client.get_message(queue, id))

    def inspect_message(self, queue: str, id: str) -> MessageDetails:
        """Like `get_message`, but also returns the message itself while it exists."""
        return self._run(self._client.inspect_message(queue, id))

    def wait_for_message(self, queue: str, id: str, timeout: Seconds | None = None) -> MessageStatus:
        """Waits until the message has finished, in whatever way, and returns its status.

        Raises MessageNotFound for an unknown id, and TimeoutError after `timeout` seconds (None: no limit),
        which does not cancel the message. In a handler, it raises Cancelled once the handler should stop, and
        FailedPrecondition for an unfinished message of the handler's own queue.
        """
        return self._run(self._client.wait_for_message(queue, id, timeout))

    def watch_message(self, queue: str, id: str) -> Iterator[MessageStatus]:
        """Yields the message's status, and then each new one until it has finished."""
        return self._iterate(self._client.watch_message(queue, id))

    def cancel_message(self, queue: str, id: str) -> Cancellation:
        """Removes a waiting message, or asks the worker of a running one to stop. Raises MessageNotFound."""
        return self._run(self._client.cancel_message(queue, id))

    def list_outcomes(self, queue: str, *, limit: int = 100) -> list[MessageStatus]:
        """Returns up to `limit` outcomes of messages with an id, newest first and without their results."""
        return self._run(self._client.list_outcomes(queue, limit=limit))

    def ensure_queue(self, name: str, **settings: Unpack[Settings]) -> None:
        """Creates the queue, or updates those of the given settings that differ.

        `Settings` lists the keyword arguments and their defaults. Raises TypeError for an unknown setting,
        InvalidArgument for a value out of range, and PermissionDenied if the queue must be created or changed
        and the token lacks the grant `manage`.
        """
        self._run(self._client.ensure_queue(name, **settings))

    def create_topic(self, name: str) -> None:
        """Creates a topic, unless it exists."""
        self._run(self._client.create_topic(name))

    def update_topic(self, name: str, *, discard_unroutable: bool) -> None:
        """Sets whether the topic confirms and discards a message that matches no binding.

        By default such a publish raises FailedPrecondition (UNROUTABLE).
        """
        self._run(self._client.update_topic(name, discard_unroutable=discard_unroutable))

    def delete_topic(self, name: str) -> None:
        """Deletes a topic and its bindings. Raises NotFound if it does not exist."""
        self._run(self._client.delete_topic(name))

    def list_topics(self) -> list[proto.Topic]:
        """Returns all topics with their bindings, ordered by name."""
        return self._run(self._client.list_topics())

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

    def ensure_schedule(
        self, name: str, *, cron: str, queue: str, **given: Unpack[ScheduleSettings]
    ) -> proto.Schedule:
        """Creates a schedule that publishes to `queue`, or replaces its settings. A paused one stays paused."""
        return self._run(self._client.ensure_schedule(name, cron=cron, queue=queue, **given))

    def get_schedule(self, name: str) -> proto.Schedule:
        """Returns a schedule with its next runs. Raises NotFound (SCHEDULE_NOT_FOUND).

        It is the API's message `Schedule`, so convert a time with `next_runs[0].ToDatetime(timezone.utc)`.
        """
        return self._run(self._client.get_schedule(name))

    def list_schedules(self, queue: str = "") -> list[proto.Schedule]:
        """Returns the schedules of `queue`, by default all that the caller may read, ordered by name."""
        return self._run(self._client.list_schedules(queue))

    def delete_schedule(self, name: str) -> None:
        """Deletes a schedule, but not the messages that it has published. Raises NotFound."""
        self._run(self._client.delete_schedule(name))

    def run_schedule(self, name: str) -> Published:
        """Publishes a schedule's message now, even if it is paused. Raises NotFound."""
        return self._run(self._client.run_schedule(name))

    def list_failures(
        self, queue: str, *, group_id: str = "", search: str = "", kind: str = ""
    ) -> list[proto.FailureGroup]:
        """Returns a queue's waiting retries and dead letters, grouped by error, largest group first."""
        return self._run(self._client.list_failures(queue, group_id=group_id, search=search, kind=kind))

    def retry_failures(self, queue: str, *, group_id: str = "", search: str = "", kind: str = "") -> int:
        """Ends the backoff of failed messages and moves dead letters back. Returns their number."""
        return self._run(self._client.retry_failures(queue, group_id=group_id, search=search, kind=kind))

    def delete_failures(self, queue: str, *, group_id: str = "", search: str = "", kind: str = "") -> int:
        """Deletes failed messages, not atomically, and returns their number. Needs at least one filter."""
        return self._run(self._client.delete_failures(queue, group_id=group_id, search=search, kind=kind))

    def list_consumers(self, queue: str = "") -> list[proto.Consumer]:
        """Returns the connected consumers of `queue`, including idle ones. By default those of all queues."""
        return self._run(self._client.list_consumers(queue))

    def watch_stats(
        self, queue: str = "", *, prefix: str = "", interval: Seconds | None = None
    ) -> Iterator[proto.WatchStatsResponse]:
        """Yields reports of queue depths and rates until the iterator is closed."""
        return self._iterate(self._client.watch_stats(queue, prefix=prefix, interval=interval))


class Publisher:
    """Publishes to one queue in batches. Thread-safe. Create it with `Client.publisher`.

    It stops at its first failure until it has raised the error; see `AsyncPublisher`.
    """

    def __init__(self, client: Client, publisher: AsyncPublisher) -> None:
        self._client, self._publisher = client, publisher
        self._last: tuple[LoopThread, Pipeline] | None = None

    def __getstate__(self) -> dict[str, object]:
        return {**vars(self), "_last": None}

    def _pipeline(self) -> tuple[LoopThread, Pipeline]:
        """The thread and the pipeline of this process."""

        async def find() -> Pipeline:
            return self._publisher._pipeline()

        thread = self._client._thread
        if self._last is None or self._last[0] is not thread:
            self._last = thread, self._publisher._pipeline() if thread.is_on_loop else thread.run(find())
        return self._last

    def publish(self, message: Message | bytes | str) -> Future[Published]:
        """Enqueues a message, blocking while `unconfirmed_max` are pending. Returns its confirmation.

        If an earlier message has failed, this raises the publisher's error instead.
        """
        thread, pipeline = self._pipeline()
        try:
            wire = to_wire(message)
        except InvalidArgument as invalid:
            thread.run(pipeline.reject(invalid))
        while pipeline.must_wait:
            thread.run(pipeline.wait_until_ready())
        if self._publisher._is_closed:
            raise closed_error()
        confirmed = _Confirmation(thread.process)
        pipeline.telemetry.tracing.send(pipeline.queue, [wire]).end_with(confirmed)
        resolve = relay(confirmed._resolve)
        if not pipeline.put_from_thread(wire, resolve):
            resolve(error := closed_error())
            raise error
        return confirmed

    def flush(self) -> None:
        """Waits for all enqueued messages, then raises the publisher's error if a message has failed."""
        self._client._run(self._publisher.flush())

    def close(self) -> None:
        """Stops accepting messages, and flushes. Closing the client also closes its publishers."""
        self._publisher._is_closed = True
        with suppress(LoopStopped):
            self._client._run(self._publisher.close())

    def __enter__(self) -> Publisher:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()


class _Confirmation(Future[Published]):
    """The outcome of a message. It cannot be cancelled, because the message is sent regardless."""

    def __init__(self, process: _process.Process) -> None:
        super().__init__()
        self._process = process
        self.set_running_or_notify_cancel()

    def _resolve(self, outcome: Published | BaseException) -> None:
        if isinstance(outcome, BaseException):
            self.set_exception(outcome)
        else:
            self.set_result(outcome)

    def result(self, timeout: float | None = None) -> Published:
        self._check_process()
        return super().result(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._check_process()
        return super().exception(timeout)

    def _check_process(self) -> None:
        """A forked child would wait forever."""
        if self._process.is_inherited and not self.done():
            raise inherited_error()


class Subscription:
    """An iterator over deliveries. Create it with `Client.subscribe`; see `AsyncSubscription`."""

    def __init__(self, thread: LoopThread, subscription: AsyncSubscription) -> None:
        self._thread, self._subscription = thread, subscription

    def __iter__(self) -> Iterator[Delivery]:
        return self

    def __next__(self) -> Delivery:
        delivery = self._thread.run(_next(self._subscription))
        if delivery is None:
            raise StopIteration
        return Delivery(delivery, self._thread)

    def close(self) -> None:
        """Sends the pending acks and nacks, and returns all other messages. See `AsyncSubscription.close`."""
        self._close(sys.exception())

    def _close(self, cause: BaseException | None) -> None:
        # It has ended with its client, or belongs to the parent process.
        with suppress(Closed):
            self._thread.run(self._subscription._close(cause))

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._close(error)


async def _next(iterator: Any) -> Any:
    return await anext(iterator, None)


async def _close(iterator: Any) -> None:
    await iterator.aclose()
