"""Workers: call a handler for each message of one or more queues, with shared slots and graceful shutdown.

If all handlers and middleware block, a *slot* is a thread that takes one message after another by itself, and
leaves the results for the event loop to collect. Otherwise it is a task that handles one message.

Invariants:
- A handler owns its slot until it returns, even if it was cancelled.
- A slot does not wait for the confirmation of an ack or nack.
- Every way to stop gives running handlers the same grace period.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from time import monotonic
from typing import cast

from . import _log
from ._handling import Handler, Handling, Middleware, steps_of
from ._native import Hub
from ._session import ConsumerOptions, Session, SubscribeOptions, check_options
from ._stub import QueueStub
from ._tasks import Condition
from ._threads import Bridge, HandlerThreads
from .delivery import AsyncDelivery
from .errors import Aborted, BbqError, Closed

# The default grace period at shutdown, in seconds. Kubernetes sends SIGKILL after 30.
GRACE = 25.0
# Seconds that cancelled handlers get to return before their messages are requeued anyway.
CLEANUP_TIMEOUT = 2.0
# The server's limit on `max_in_flight`.
IN_FLIGHT_MAX = 10_000
# How many messages the server may send beyond `max_in_flight`. It chooses the number.
PREFETCH_MAX = 1_000
# Seconds between checks of the slots while handlers run.
SLOTS_CHECK = 0.05
# Seconds after which a thread gives its slot back, so that under gevent other greenlets get their turn.
TURN_MAX = 0.01


class Worker:
    """One run of `work`."""

    # These are set by `run`.
    _threads: HandlerThreads
    _context: contextvars.Context
    _task: asyncio.Task[object]

    def __init__(
        self,
        queue: str | Mapping[str, Handler],
        handler: Handler | None,
        middleware: Sequence[Middleware],
        concurrency: int,
        grace: float,
        options: ConsumerOptions,
    ) -> None:
        if concurrency < 1:
            raise ValueError(f"concurrency is {concurrency}; it must be at least 1")
        if isinstance(queue, str) and handler is not None:
            queue = {queue: handler}
        elif handler is not None or not queue or not isinstance(queue, Mapping):
            raise TypeError("pass a queue and a handler, or a dict with a handler for each queue")
        check_options(options)
        self._steps = {name: steps_of(each, middleware) for name, each in queue.items()}
        self._is_threaded = not any(step.is_async for steps in self._steps.values() for step in steps)
        self._concurrency, self._grace, self._options = concurrency, grace, options
        self.max_prefetch = 0 if "max_in_flight" in options else PREFETCH_MAX
        self.sessions: list[Session] = []
        self._changed = Condition()
        self._slots = 0
        # The event loop holds only weak references to tasks.
        self._tasks: set[asyncio.Task[None]] = set()
        # Threads change these two, each time with one atomic operation.
        self._running: set[AsyncDelivery] = set()
        self._finished: deque[Handling] = deque()
        self._is_collection_due = False
        # The running messages that their session did not hold at the last check of the slots.
        self._unheld: set[AsyncDelivery] = set()
        self._slots_timer: asyncio.TimerHandle | None = None
        # Since when all slots have been held by cancelled handlers, and the error if that lasts too long.
        self._stuck_since = math.inf
        self._stuck: BbqError | None = None
        self._is_stopping = self._is_grace_over = self._has_ended = False

    async def run(self, stub: QueueStub, consumer_name: str, bridge: Bridge, hub: Hub | None) -> None:
        """Handles messages until it is stopped or cancelled. Raises the error that stopped it, if any.

        `bridge` leads to the running loop. With a `hub`, blocking handlers run in its greenlets.
        """
        self._threads, self._context = HandlerThreads(bridge, hub), contextvars.copy_context()
        self._task = cast("asyncio.Task[object]", asyncio.current_task())
        options: SubscribeOptions = {
            "concurrency": self._concurrency,
            "max_in_flight": min(self._concurrency, IN_FLIGHT_MAX),
            "consumer_name": consumer_name,
        }
        options.update(cast(SubscribeOptions, self._options))
        try:
            # One by one, so that the earlier sessions are left if a later one cannot be created.
            for queue in self._steps:
                self.sessions.append(Session(stub, queue, options, self))
            await self._changed.until(lambda: self._is_stopping or self._error())
        finally:
            if bridge.is_on_loop:
                await self._shut_down()
        if (error := self._error()) is not None:
            raise error

    def stop(self) -> None:
        """Starts a graceful shutdown."""
        self._is_stopping = True
        self._changed.notify()

    def abort(self) -> None:
        """Starts a shutdown without a grace period."""
        self._is_grace_over = True
        self.stop()

    async def ended(self) -> None:
        await self._changed.until(lambda: self._has_ended)

    def _error(self) -> BbqError | None:
        return self._stuck or next((session.error for session in self.sessions if session.error), None)

    async def _shut_down(self) -> None:
        """A cancellation during the grace period ends that period."""
        self._is_stopping = True
        for session in self.sessions:
            session.drain()
        try:
            # Stuck handlers have had their grace period.
            await self._changed.until(
                lambda: self._is_grace_over or self._is_idle(), 0 if self._stuck else self._grace
            )
        finally:
            try:
                await self._cancel_handlers()
                await asyncio.gather(*(session.leave() for session in self.sessions))
            finally:
                self._threads.stop()
                self._has_ended = True
                self._changed.notify()

    def _is_idle(self) -> bool:
        return not self._slots and all(each.is_drained for each in self.sessions)

    async def _cancel_handlers(self) -> None:
        self._is_grace_over = True
        self._collect()
        for delivery in list(self._running):
            delivery._cancel("the worker is stopping, and its grace period has ended")
        # The sessions must be left even if this wait is cancelled.
        with suppress(asyncio.CancelledError):
            await self._changed.until(lambda: not self._slots, CLEANUP_TIMEOUT)
        if self._running:
            _log.warning("the worker has stopped, but the handlers of %s still run", self._describe_running())

    def on_change(self) -> None:
        self._fill_slots()
        if self._is_stopping or self._error():
            self._changed.notify()

    def busy_slots(self, session: Session) -> int:
        return sum(job.queue != session.queue or job in self._unheld for job in list(self._running))

    def _fill_slots(self) -> None:
        if self._is_grace_over:
            return
        wanted = len(self._running)
        for session in self.sessions:
            wanted += session.startable
        loop = self._threads.bridge.loop
        while self._slots < wanted and self._slots < self._concurrency:
            if self._is_threaded:
                self._threads.start(self._work_in_thread, self._on_thread_done)
            else:
                task = loop.create_task(self._work_in_task(), context=self._context.copy())
                task.add_done_callback(self._on_task_done)
                self._tasks.add(task)
            self._slots += 1
        if self._slots and self._slots_timer is None:
            self._slots_timer = loop.call_later(SLOTS_CHECK, self._check_slots)

    def _take(self) -> AsyncDelivery | None:
        """Gives a slot to the oldest message that may start. Thread-safe."""
        if self._is_grace_over:
            return None
        sessions = self.sessions
        session = sessions[0] if len(sessions) == 1 else min(sessions, key=Session.next_arrival)
        if (delivery := session.take()) is not None:
            self._running.add(delivery)
        return delivery

    async def _ack_before_start(self, delivery: AsyncDelivery) -> AsyncDelivery | None:
        """Acks an at-most-once message, and returns the delivery that takes over its slot, if any."""
        try:
            acked = await delivery._ack_before_start()
        finally:
            self._running.discard(delivery)
        if acked is None:
            return None
        if self._is_grace_over:
            line = "%s: at-most-once message %d is lost, because the grace period ended before it could start"
            _log.warning(line, acked.queue, acked.sequence)
            return None
        self._running.add(acked)
        return acked

    async def _work_in_task(self) -> None:
        delivery = self._take()
        if delivery is not None and delivery._wire.ack_first:
            delivery = await self._ack_before_start(delivery)
        if delivery is not None:
            try:
                await Handling(self._steps[delivery.queue], delivery, self._threads, self._task).run()
            finally:
                self._running.discard(delivery)
                delivery._abandon()
        # The callback would cost another iteration of the event loop. It remains for a task that fails.
        task = cast("asyncio.Task[None]", asyncio.current_task())
        task.remove_done_callback(self._on_task_done)
        self._tasks.discard(task)
        self._free_slot(None)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._free_slot(None if task.cancelled() else task.exception())

    def _work_in_thread(self) -> None:
        bridge, turn_ends_at = self._threads.bridge, monotonic() + TURN_MAX
        # Under gevent, a forked child inherits the slots.
        while not bridge.process.is_inherited and (delivery := self._take()) is not None:
            if delivery._wire.ack_first and not (delivery := bridge.run(self._ack_before_start(delivery))):
                return
            handling = Handling(self._steps[delivery.queue], delivery, self._threads, self._task)
            try:
                self._context.copy().run(handling.run_in_thread)
            finally:
                self._finished.append(handling)
                self._running.discard(delivery)
            if monotonic() > turn_ends_at:
                return
            if not self._is_collection_due:
                self._is_collection_due = True
                with suppress(Closed):
                    bridge.call_soon(self._collect)

    def _on_thread_done(self, result: object, error: BaseException | None) -> None:
        self._collect()
        self._free_slot(error)

    def _collect(self) -> None:
        """Settles the messages that threads have finished."""
        # Reset first, so that a result that is appended from now on schedules another run.
        self._is_collection_due = False
        while self._finished:
            handling = self._finished.popleft()
            handling.settle()
            handling.delivery._abandon()

    def _free_slot(self, error: BaseException | None) -> None:
        if isinstance(error, Exception):
            _log.warning("the worker cannot handle a message", error=error)
        self._slots -= 1
        self._stuck_since = math.inf
        self._fill_slots()
        if self._is_stopping:
            self._changed.notify()

    def _check_slots(self) -> None:
        """Runs every 50 ms while slots are taken, and once more after that."""
        self._slots_timer, running, now = None, list(self._running), monotonic()
        if self._is_grace_over:
            return
        self._unheld = {job for job in running if not any(session.holds(job) for session in self.sessions)}
        for session in self.sessions:
            session.report_busy_slots()
        if sum(job.is_lost for job in running) >= self._concurrency:
            self._stuck_since = min(self._stuck_since, now)
        # Without a grace period, a handler still gets the time to clean up.
        if now - self._stuck_since >= max(self._grace, CLEANUP_TIMEOUT) and not self._is_stopping:
            self._stuck = Aborted(
                f"all slots are held by cancelled handlers that do not return: {self._describe_running()}; "
                "make them check `is_lost` or pass on CancelledError, and restart the process"
            )
        self.on_change()

    def _describe_running(self) -> str:
        return ", ".join(f"message {job.sequence} of {job.queue}" for job in list(self._running))
