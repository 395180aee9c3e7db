"""The asyncio client: the entry point of the public API.

It creates publishers, subscriptions and workers, which call the server through a `QueueStub`. A `LoopState`
holds them and the connection, for each process and event loop that uses the client.
"""

from __future__ import annotations

import asyncio
import copy
import math
import os
import sys
from collections.abc import AsyncIterator, Generator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Unpack

from google.protobuf.message import Message as WireMessage

from . import _process, jobs, proto, settings
from ._batcher import Limits, Target
from ._handling import Handler, Middleware
from ._liveness import LivenessFile, touching
from ._native import Hub
from ._rpc import Attempt
from ._session import ConsumerOptions, SubscribeOptions
from ._signals import stopped_by_signals
from ._state import Identity, LoopState
from ._stub import QueueStub
from ._telemetry import Telemetry, TelemetryOptions
from ._threads import Bridge
from .delivery import AsyncDelivery, Settler
from .errors import AlreadyExists, Closed, ReceiptError
from .jobs import Cancellation, MessageDetails, MessageStatus
from .message import (
    GeneratedId,
    Message,
    Nack,
    Published,
    Routes,
    Seconds,
    all_to_wire,
    duration,
    routes,
    to_wire,
)
from .profile import Profile
from .publisher import AsyncPublisher, Pipeline
from .subscription import AsyncSubscription
from .worker import CONCURRENCY, GRACE, Worker

DEADLINE = 30.0
"""The default deadline of a call, including retries, in seconds."""
# The default size limit of a batch of published messages.
BYTES_MAX = 256 * 1024
# The server's limit on the items of a page.
PAGE_SIZE_MAX = 1_000
# The server's limit on the id of a message.
ID_BYTES_MAX = 256


class AsyncClient:
    """A client of one server or cluster. Create it with `async with AsyncClient.connect() as client`.

    An idempotent call that fails with a transient error is retried with backoff and jitter until its
    deadline. Publishing is idempotent, because the server deduplicates retries. A failed call raises a
    `BbqError`.

    In a forked child, on another event loop or after pickling, the client opens a connection of its own. If
    it is not closed, it is flushed for up to 10 s when its event loop ends or the process exits.
    """

    def __init__(
        self, profile: Profile | str | os.PathLike[str] | None = None, **telemetry: Unpack[TelemetryOptions]
    ) -> None:
        """Creates a client whose first call connects, within that call's deadline. See `connect`."""
        if not isinstance(profile, Profile):
            profile = Profile.find(profile)
        self._identity = Identity(profile, Telemetry(telemetry))
        self._deadline: float = DEADLINE
        self._consumer_name = ""
        self._last_stub: QueueStub | None = None

    def __getstate__(self) -> dict[str, object]:
        return {**vars(self), "_last_stub": None}

    @property
    def _telemetry(self) -> Telemetry:
        return self._identity.telemetry

    @property
    def _state(self) -> LoopState:
        return LoopState.of(self._identity)

    @property
    def _stub(self) -> QueueStub:
        shared, stub = self._state.stub, self._last_stub
        if stub is None or stub.rpc is not shared.rpc:
            stub = self._last_stub = shared.copy_for(self._identity, self._deadline)
        return stub

    @classmethod
    def connect(
        cls,
        profile: Profile | str | os.PathLike[str] | None = None,
        *,
        wait: float = DEADLINE,
        **telemetry: Unpack[TelemetryOptions],
    ) -> Connecting:
        """Connects with a profile or a profile file, by default that of `Profile.find()`.

        Waits up to `wait` seconds for the server to come up, then raises ConnectFailed. CertificateError
        and ProfileError are raised immediately. A lost connection is reestablished automatically.
        `TelemetryOptions` lists the other options.
        """
        return Connecting(profile, wait, telemetry)

    async def _connect(self, wait: float) -> None:
        state = self._state
        try:
            await state.rpc.wait_until_connected(wait)
        except BaseException:
            await state.rpc.channel.close()
            state.forget()
            raise

    @property
    def deadline(self) -> float:
        """The seconds that a call may take, including retries. Default: 30."""
        return self._deadline

    @deadline.setter
    def deadline(self, seconds: float) -> None:
        self._deadline = seconds
        if self._last_stub is not None:
            self._last_stub = self._last_stub.copy_for(self._identity, seconds)

    def with_deadline(self, seconds: float) -> AsyncClient:
        """Returns a client that shares this connection and has another deadline for its calls."""
        client = copy.copy(self)
        client.deadline = seconds
        return client

    def with_consumer_name(self, name: str) -> AsyncClient:
        """Returns a client that shares this connection and appears under `name` in `bbq leases`."""
        client = self.with_deadline(self.deadline)
        client._consumer_name = name
        return client

    async def close(self) -> None:
        """Shuts down this client and all clients that share its connection, in this process.

        Stops workers as SIGTERM does, closes subscriptions, and waits up to 10 s for the publishes, acks,
        nacks and transactions that have started. All other calls, and later ones, raise Closed. Raises the
        error of a publisher that has stopped, unless that publisher has raised it.
        """
        await self._close(sys.exception())

    async def _close(self, cause: BaseException | None) -> None:
        try:
            # Tasks that were just created start their calls now.
            await asyncio.sleep(0)
        finally:
            self._identity.is_closed = True
        own = None
        for (client, loop), state in list(_process.current().states.items()):
            if client == self._identity.id and loop is asyncio.get_running_loop():
                own = state
            elif client == self._identity.id and loop.is_running():
                with suppress(Closed):
                    Bridge(loop).start(state.close(None), lambda task: None)
        if own is not None:
            await own.close(cause)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._close(error)

    async def call(self, request: WireMessage, *, deadline: float | None = None) -> Any:
        """Makes any unary call of the API: `await client.call(proto.GetQueueRequest(name="jobs"))`.

        A publish or a transaction gets this client's `producer_id` unless it has one, so a retry is safe.
        """
        return await self._stub.call(request, self.deadline if deadline is None else deadline)

    async def stream(self, request: WireMessage) -> AsyncIterator[Any]:
        """Makes any server-streaming call of the API, without a deadline and without retries."""
        stub = self._stub
        attempt = Attempt(stub.rpc, await stub.rpc.channel.connect(stub.deadline()), request, math.inf)
        try:
            while (response := await attempt.next()) is not None:
                yield response
        finally:
            attempt.cancel()

    async def publish(self, queue: str, message: Message | bytes | str) -> Published:
        """Publishes one message, and waits for the confirmation: its `sequence`, and `duplicate`.

        Concurrent publishes to the same queue share calls, and each keeps its own result and deadline. Those
        with one `ordering_key` or `id` keep their order. A message whose publish is cancelled or expires
        before it is put into a call is not stored.

        Raises NotFound if the queue does not exist, InvalidArgument for an invalid message, and
        ResourceExhausted if the message is too large or the queue, a quota or the disk is full. Transient
        failures are retried until the deadline, 30 s by default. After an error, the message may have been
        stored unless the error's `is_unprocessed` is true.
        """
        wire = to_wire(message)
        with self._telemetry.tracing.send(queue, [wire]) as span:
            result = await self._enqueue((queue, "", ""), wire)
            span.set_message_id(result.sequence)
        return Published(result.sequence, result.duplicate)

    def _enqueue(self, target: Target, message: proto.Message) -> asyncio.Future[proto.PublishResult]:
        return self._state.publish(target, message, self._deadline)

    async def publish_all(self, queue: str, messages: Sequence[Message | bytes | str]) -> list[Published]:
        """Publishes up to 10,000 messages atomically and in order."""
        wires = all_to_wire(messages)
        with self._telemetry.tracing.send(queue, wires, batch=True):
            results = await self._stub.publish(proto.PublishRequest(queue=queue, messages=wires))
        return [Published(result.sequence, result.duplicate) for result in results]

    async def publish_to_topic(self, topic: str, routing_key: str, message: Message | bytes | str) -> Routes:
        """Publishes one message to a topic. Returns its sequence number in each queue that got it.

        Concurrent publishes with the same topic and routing key share calls; see `publish`.
        """
        wire = to_wire(message)
        with self._telemetry.tracing.send(topic, [wire]):
            return routes([await self._enqueue(("", topic, routing_key), wire)])[0]

    async def publish_all_to_topic(
        self, topic: str, routing_key: str, messages: Sequence[Message | bytes | str]
    ) -> list[Routes]:
        """Publishes to a topic atomically. Returns, per message, its sequence number in each queue."""
        wires = all_to_wire(messages)
        with self._telemetry.tracing.send(topic, wires, batch=True):
            request = proto.PublishRequest(topic=topic, routing_key=routing_key, messages=wires)
            return routes(await self._stub.publish(request))

    def publisher(
        self,
        queue: str,
        *,
        call_messages_max: int = 1_000,
        call_bytes_max: int = BYTES_MAX,
        calls_in_flight: int = 1,
        unconfirmed_max: int = 10_000,
    ) -> AsyncPublisher:
        """Creates a publisher that batches automatically.

        Args:
            call_messages_max: The maximum number of messages per call.
            call_bytes_max: The maximum encoded size of a call (0: no limit). A larger message goes alone.
            calls_in_flight: More than 1 hides the round trip, but calls may overtake each other, and the
                other calls in flight may store their messages after a failure.
            unconfirmed_max: `publish` waits while this many messages are unconfirmed.
        """
        limits = Limits(max(call_messages_max, 1), call_bytes_max or math.inf, max(calls_in_flight, 1))
        return AsyncPublisher(self._pipeline_of, queue, limits, max(unconfirmed_max, 1))

    def _pipeline_of(self, publisher: AsyncPublisher) -> Pipeline:
        state = self._state
        if publisher not in state.pipelines:
            state.stub.writes.check_open()
            state.pipelines[publisher] = Pipeline(
                self._stub,
                publisher._queue,
                publisher._limits,
                publisher._unconfirmed_max,
                state.busy_pipelines,
            )
        return state.pipelines[publisher]

    def subscribe(self, queue: str, **options: Unpack[SubscribeOptions]) -> AsyncSubscription:
        """Returns an async iterator over a queue's deliveries. End it with `close` or `async with`."""
        options["consumer_name"] = options.get("consumer_name") or self._consumer_name
        self._stub.writes.check_open()
        return AsyncSubscription(self._stub, queue, options, self._state.subscriptions)

    async def work(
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
        """Calls `handler` for each message, `concurrency` at a time, until SIGTERM, SIGINT or `close`.

        For several queues, pass a dict from queue to handler. Each has its own `concurrency` slots, 8 by
        default. A dict such as `concurrency={"resize": 2}` sets the number for the queues that it names.
        `grace` is in seconds, 25 by default, and `ConsumerOptions` lists the other options.

        The message is acked once the handler has returned and any awaitable or future that it returned has
        finished. It is nacked if either raises; see `Permanent`, `RetryAfter` and `Snooze`. A handler that is
        not a coroutine function runs in a thread and gets a blocking `Delivery`.

        If the message has an id, what the handler returns is its result; see `AsyncDelivery.set_result`.
        `cancel_message` raises CancelledError in an async handler, and a thread sees it in `is_cancelled`.
        The lease is renewed until the handler ends, for up to the server's `broker.cancel_grace_ms`.
        If the handler raises, the message is cancelled and nothing is logged. If it returns, the message has
        succeeded.

        Unless `max_in_flight` is set, the server sends fast jobs ahead, about 15 ms of work. It recalls
        those that wait too long for a slot, without counting an attempt.

        Each function in `middleware` is called with the delivery and `next`, the first one outermost.
        `next()` runs the rest, and raises what the handler or its returned work raises; a coroutine function
        awaits it. How the outermost one ends decides the settlement.

        A handler is cancelled when its lease is lost, and `grace` seconds after the worker was stopped. A
        thread sees that in `is_lost`. It keeps its slot until it returns, which then settles nothing. Lost
        connections and server restarts neither cancel a handler nor stop the worker.

        Cancelling `work` stops it like a signal, and cancelling it while it stops ends the grace period. It
        stops and raises if a queue's subscription fails for good, or with Aborted if cancelled handlers have
        held all slots of a queue for `grace` seconds.

        The worker touches `liveness_file` every 5 s while its event loop runs, also without a server. The
        default is BBQ_LIVENESS_FILE, or else none. Raises FailedPrecondition if the file cannot be created.

        A signal stops the workers of all threads, provided that one worker runs in the main thread.
        """
        worker = Worker(queue, handler, middleware, concurrency, grace, options)
        bridge = Bridge(asyncio.get_running_loop())
        with (
            touching(liveness_file, bridge, None, self._telemetry.log),
            stopped_by_signals(lambda: bridge.call_soon(worker.stop)),
        ):
            await self._run(worker, bridge, None)

    async def _run(self, worker: Worker, bridge: Bridge, hub: Hub | None) -> None:
        self._stub.writes.check_open()
        workers = self._state.workers
        workers.add(worker)
        try:
            await worker.run(self._stub, self._consumer_name, bridge, hub)
        finally:
            workers.discard(worker)

    async def receive(
        self, queue: str, *, max_messages: int = 1, wait: Seconds = 0, lease: Seconds | None = None
    ) -> list[AsyncDelivery]:
        """Long-polls for up to `wait` seconds and returns at most `max_messages`, possibly none.

        `lease` defaults to the queue's setting. The leases are not extended automatically.
        """
        request = proto.ReceiveRequest(
            queue=queue,
            max_messages=max_messages,
            wait=duration(wait),
            lease_duration=duration(lease),
            consumer_name=self._consumer_name or _process.consumer_name(),
        )
        with self._telemetry.tracing.call("receive", "receive", queue) as span:
            response = await self.call(request, deadline=self.deadline + request.wait.seconds + 1)
            settler = Settler(self._stub)
            deliveries = [AsyncDelivery(queue, wire, settler) for wire in response.deliveries]
            for delivery in deliveries:
                delivery._lease = lease
            span.record_deliveries(self._telemetry.tracing, deliveries)
        return deliveries

    async def ack(self, queue: str, receipts: Sequence[str]) -> list[ReceiptError]:
        """Acks messages by receipt. Returns an error for each receipt that the server rejected."""
        with self._stub.writes, self._telemetry.tracing.call("settle", "ack", queue, len(receipts)):
            return await self._stub.settle(queue, receipts, None)

    async def nack(self, queue: str, receipts: Sequence[str], how: Nack = Nack()) -> list[ReceiptError]:
        """Nacks messages by receipt. Returns an error for each receipt that the server rejected."""
        with self._stub.writes, self._telemetry.tracing.call("settle", "nack", queue, len(receipts)):
            return await self._stub.settle(queue, receipts, how)

    async def extend(
        self, queue: str, receipts: Sequence[str], lease: Seconds | None = None
    ) -> list[ReceiptError]:
        """Extends leases to `lease` seconds from now, by default the queue's lease duration.

        Returns an error for each receipt that the server rejected.
        """
        return await self._stub.extend(queue, receipts, lease)

    async def get_message(self, queue: str, id: str) -> MessageStatus:
        """Returns the status of the newest message with this id.

        Raises MessageNotFound if the id is unknown, or its outcome older than the `outcome_retention`. The
        token name that published the message needs the grant `publish`, and any other `read`.
        """
        return jobs.status_of((await self.call(proto.GetMessageRequest(queue=queue, id=id))).status)

    async def inspect_message(self, queue: str, id: str) -> MessageDetails:
        """Like `get_message`, but also returns the message itself while it exists."""
        request = proto.GetMessageRequest(queue=queue, id=id, include_message=True)
        return jobs.details_of(await self.call(request))

    async def wait_for_message(self, queue: str, id: str, timeout: Seconds | None = None) -> MessageStatus:
        """Waits until the message has finished, in whatever way, and returns its status.

        Raises TimeoutError after `timeout` seconds (None: no limit), which does not cancel the message. A
        restart of the server is waited for, as by any call. See `get_message` for other errors.

        In a handler, it raises Cancelled once the handler should stop, and FailedPrecondition for an unfinished
        message of the handler's own queue.
        """
        return await jobs.wait_until_finished(self._stub, queue, id, timeout)

    async def watch_message(self, queue: str, id: str) -> AsyncIterator[MessageStatus]:
        """Yields the message's status, and then each new one until it has finished.

        Changes in quick succession may be seen as one. See `get_message` for the errors.
        """
        async for status in jobs.watch(self._stub, queue, id):
            yield status

    async def cancel_message(self, queue: str, id: str) -> Cancellation:
        """Removes a waiting message, or asks the worker of a running one to stop.

        Raises like `get_message`, but a token name that did not publish the message needs `manage`.
        """
        return jobs.cancellation_of(await self.call(proto.CancelMessageRequest(queue=queue, id=id)))

    async def list_outcomes(self, queue: str, *, limit: int = 100) -> list[MessageStatus]:
        """Returns up to `limit` outcomes of messages with an id, newest first and without their results."""
        request = proto.ListOutcomesRequest(queue=queue)
        outcomes: list[MessageStatus] = []
        while len(outcomes) < limit:
            request.page_size = min(limit - len(outcomes), PAGE_SIZE_MAX)
            page: proto.ListOutcomesResponse = await self.call(request)
            outcomes += map(jobs.status_of, page.outcomes)
            if not page.next_page_token:
                break
            request.page_token = page.next_page_token
        return outcomes

    async def ensure_queue(self, name: str, **given: Unpack[settings.Settings]) -> None:
        """Creates the queue, or updates those of the given settings that differ.

        `Settings` lists the keyword arguments and their defaults. Raises TypeError for an unknown setting,
        InvalidArgument for a value out of range, and PermissionDenied if the queue must be created or changed
        and the token lacks the grant `manage`.
        """
        request = proto.UpdateQueueRequest(name=name, settings=settings.to_wire(given), allow_missing=True)
        request.update_mask.paths.extend(given)
        await self.call(request)

    async def create_topic(self, name: str) -> None:
        """Creates a topic, unless it exists."""
        await self.call(proto.CreateTopicRequest(name=name))

    async def update_topic(self, name: str, *, discard_unroutable: bool) -> None:
        """Sets whether the topic confirms and discards a message that matches no binding.

        By default such a publish raises FailedPrecondition (UNROUTABLE).
        """
        await self.call(proto.UpdateTopicRequest(name=name, discard_unroutable=discard_unroutable))

    async def delete_topic(self, name: str) -> None:
        """Deletes a topic and its bindings. Raises NotFound if it does not exist."""
        await self.call(proto.DeleteTopicRequest(name=name))

    async def list_topics(self) -> list[proto.Topic]:
        """Returns all topics with their bindings, ordered by name."""
        return [topic for page in await self._all_pages(proto.ListTopicsRequest()) for topic in page.topics]

    async def create_binding(
        self, topic: str, queue: str, pattern: str = "", attributes: dict[str, str] | None = None
    ) -> None:
        """Binds a queue to a topic, and creates the topic if necessary.

        The queue gets messages whose routing key matches `pattern` (empty: all) and that have `attributes`.
        """
        await self.create_topic(topic)
        binding = proto.Binding(queue=queue, pattern=pattern, attributes=attributes or {})
        await self.call(proto.CreateBindingRequest(topic=topic, binding=binding))

    async def delete_binding(
        self, topic: str, queue: str, pattern: str = "", attributes: dict[str, str] | None = None
    ) -> None:
        """Deletes the binding that was created with exactly these arguments."""
        binding = proto.Binding(queue=queue, pattern=pattern, attributes=attributes or {})
        await self.call(proto.DeleteBindingRequest(topic=topic, binding=binding))

    async def ensure_schedule(
        self, name: str, *, cron: str, queue: str, **given: Unpack[settings.ScheduleSettings]
    ) -> proto.Schedule:
        """Creates a schedule that publishes to `queue`, or replaces its settings. A paused one stays paused.

        `cron` has minute, hour, day of month, month and day of week; a sixth field in front is the second.
        It can also be an interval, such as "@every 90m", which counts from the Unix epoch.
        Raises InvalidArgument for a bad cron line or time zone, NotFound for a missing queue, and
        ResourceExhausted (TOO_MANY_SCHEDULES) at the server's limit.
        """
        spec = settings.schedule_to_wire(cron, queue, given)
        if isinstance(getattr(given.get("message"), "id", None), GeneratedId):
            spec.message.id = f"schedule:{name}"[:ID_BYTES_MAX]
        request = proto.UpdateScheduleRequest(name=name, spec=spec, allow_missing=True)
        response: proto.UpdateScheduleResponse = await self.call(request)
        return response.schedule

    async def get_schedule(self, name: str) -> proto.Schedule:
        """Returns a schedule with its next runs. Raises NotFound (SCHEDULE_NOT_FOUND)."""
        response: proto.GetScheduleResponse = await self.call(proto.GetScheduleRequest(name=name))
        return response.schedule

    async def list_schedules(self, queue: str = "") -> list[proto.Schedule]:
        """Returns the schedules of `queue`, by default all that the caller may read, ordered by name."""
        pages = await self._all_pages(proto.ListSchedulesRequest(queue=queue))
        return [schedule for page in pages for schedule in page.schedules]

    async def delete_schedule(self, name: str) -> None:
        """Deletes a schedule, but not the messages that it has published. Raises NotFound."""
        await self.call(proto.DeleteScheduleRequest(name=name))

    async def run_schedule(self, name: str) -> Published:
        """Publishes a schedule's message now, even if it is paused. Raises NotFound.

        It is a `duplicate` if the message has an `id` without `replace`, and the last run is unfinished.
        """
        response: proto.RunScheduleResponse = await self.call(proto.RunScheduleRequest(name=name))
        return Published(response.sequence, response.duplicate)

    async def list_failures(
        self, queue: str, *, group_id: str = "", search: str = "", kind: str = ""
    ) -> list[proto.FailureGroup]:
        """Returns a queue's waiting retries and dead letters, grouped by error, largest group first.

        `group_id` selects one group, and `search` the messages whose error or body contains that text.
        `kind` selects the messages of exactly that kind.
        """
        selector = proto.MessageSelector(failed=True, group_id=group_id, search=search, kind=kind)
        pages = await self._all_pages(proto.ListFailuresRequest(queue=queue, selector=selector))
        return _merge_groups([group for page in pages for group in page.groups])

    async def retry_failures(
        self, queue: str, *, group_id: str = "", search: str = "", kind: str = ""
    ) -> int:
        """Ends the backoff of failed messages and moves dead letters back. Returns their number.

        See `list_failures`. It is not atomic: after an error, such as QUEUE_FULL, some may have been retried.
        """
        selector = proto.MessageSelector(failed=True, group_id=group_id, search=search, kind=kind)
        pages = await self._all_pages(proto.RedriveMessagesRequest(queue=queue, selector=selector))
        return sum(page.promoted + page.moved for page in pages)

    async def delete_failures(
        self, queue: str, *, group_id: str = "", search: str = "", kind: str = ""
    ) -> int:
        """Deletes failed messages, not atomically, and returns their number. Needs at least one filter."""
        selector = proto.MessageSelector(failed=True, group_id=group_id, search=search, kind=kind)
        pages = await self._all_pages(proto.DeleteMessagesRequest(queue=queue, selector=selector))
        return sum(page.deleted for page in pages)

    async def list_consumers(self, queue: str = "") -> list[proto.Consumer]:
        """Returns the connected consumers of `queue`, including idle ones. By default those of all queues."""
        pages = await self._all_pages(proto.ListConsumersRequest(queue=queue))
        return [consumer for page in pages for consumer in page.consumers]

    async def _all_pages(self, request: Any) -> list[Any]:
        """Repeats a request that has a `page_token` until its last page."""
        pages = [await self.call(request)]
        while pages[-1].next_page_token:
            request.page_token = pages[-1].next_page_token
            pages.append(await self.call(request))
        return pages

    async def watch_stats(
        self, queue: str = "", *, prefix: str = "", interval: Seconds | None = None
    ) -> AsyncIterator[proto.WatchStatsResponse]:
        """Yields reports of depths and rates: for one queue, for those with a prefix, or for all."""
        request = proto.WatchStatsRequest(queue=queue, prefix=prefix, interval=duration(interval))
        async for response in self.stream(request):
            # A response without a timestamp is a heartbeat.
            if response.HasField("sampled_at"):
                yield response


def _merge_groups(groups: list[proto.FailureGroup]) -> list[proto.FailureGroup]:
    """One group per id, largest first. Each keeps its latest examples, as many as one page had."""
    merged: dict[str, proto.FailureGroup] = {}
    for group in groups:
        if (total := merged.setdefault(group.id, group)) is not group:
            total.retrying += group.retrying
            total.dead += group.dead
            count = max(len(total.examples), len(group.examples))
            total.examples.extend(group.examples)
            total.examples.sort(key=lambda example: -example.failure.failed_at.ToNanoseconds())
            del total.examples[count:]
    return sorted(merged.values(), key=lambda group: -(group.retrying + group.dead))


class Connecting:
    """The result of `AsyncClient.connect`. Await it, or enter it with `async with`."""

    def __init__(
        self, profile: Profile | str | os.PathLike[str] | None, wait: float, telemetry: TelemetryOptions
    ) -> None:
        self._profile, self._wait, self._telemetry = profile, wait, telemetry
        self._client: AsyncClient | None = None

    def __await__(self) -> Generator[Any, None, AsyncClient]:
        return self._connect().__await__()

    async def _connect(self) -> AsyncClient:
        client = self._client = AsyncClient(self._profile, **self._telemetry)
        await client._connect(self._wait)
        return client

    async def __aenter__(self) -> AsyncClient:
        return await self._connect()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._client is not None:
            await self._client._close(error)
