"""The slots of one queue of a worker, which run its handler.

If the handler and all middleware block, a *slot* is a thread that takes one message after another by itself,
and leaves the results for the event loop to collect. Otherwise it is a task that handles one message.

Invariants:
- A handler owns its slot until it returns, even if it was cancelled.
- A slot does not wait for the confirmation of an ack or nack.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections import deque
from contextlib import suppress
from time import monotonic
from typing import NamedTuple, cast

from ._background import Condition, start_task
from ._handling import Handling, Step
from ._session import ConsumerOptions, Session, SubscribeOptions
from ._stub import QueueStub
from ._threads import HandlerThreads
from .delivery import AsyncDelivery
from .errors import Aborted, BbqError, Closed, fatal_error

# The server's limit on `max_in_flight`.
IN_FLIGHT_MAX = 10_000
# How many messages the server may send beyond `max_in_flight`. It chooses the number.
PREFETCH_MAX = 1_000
# Seconds between checks of the slots while handlers run.
SLOTS_CHECK = 0.05
# Seconds after which a thread gives its slot back, so that under gevent other greenlets get their turn.
TURN_MAX = 0.01


class Shared(NamedTuple):
    """What the queues of a worker have in common."""

    stub: QueueStub
    session_id: str
    options: ConsumerOptions
    threads: HandlerThreads
    # Seconds for which cancelled handlers may hold all slots of a queue.
    stuck_after: float
    # Notified when a queue fails, and at each change while it drains.
    changed: Condition


class Slots:
    """Starts to work at once. Create it in the task of `work`, whose context the handlers inherit."""

    def __init__(self, queue: str, steps: list[Step], concurrency: int, shared: Shared) -> None:
        self._steps, self._concurrency, self._shared = steps, concurrency, shared
        self._threads, self._pacer = shared.threads, shared.stub.pacer
        self._task, self._context = asyncio.current_task(), contextvars.copy_context()
        self._is_threaded = not any(step.is_async for step in steps)
        self._taken = 0
        # The event loop holds only weak references to tasks.
        self._tasks: set[asyncio.Task[None]] = set()
        # Threads change these two, each time with one atomic operation.
        self._running: set[AsyncDelivery] = set()
        self._finished: deque[Handling] = deque()
        self._is_collection_due = False
        # The running messages that the session did not hold at the last check of the slots.
        self._unheld: set[AsyncDelivery] = set()
        self._slots_timer: asyncio.TimerHandle | None = None
        # Since when all slots have been held by cancelled handlers, and the error if that lasts too long.
        self._stuck_since = math.inf
        self._stuck: BbqError | None = None
        # The first unexpected exception of the worker's own code.
        self._fatal: BbqError | None = None
        self._is_stopping = self._is_grace_over = False

        self.session_id = shared.session_id
        self.max_prefetch = 0 if "max_in_flight" in shared.options else PREFETCH_MAX
        options: SubscribeOptions = {
            "concurrency": concurrency,
            "max_in_flight": min(concurrency, IN_FLIGHT_MAX),
        }
        options.update(cast(SubscribeOptions, shared.options))
        self.session = Session(shared.stub, queue, options, self)

    @property
    def error(self) -> BbqError | None:
        """The error that must stop the worker, if any."""
        return self._fatal or self._stuck or self.session.error

    @property
    def are_free(self) -> bool:
        return not self._taken

    @property
    def is_drained(self) -> bool:
        """Whether leaving would lose no result. Stuck handlers have had their grace period."""
        return (self.are_free or self._stuck is not None) and self.session.is_drained

    def drain(self) -> None:
        """Takes no more messages."""
        self._is_stopping = True
        self.session.drain()

    def end_grace(self) -> None:
        """Cancels the handlers that still run."""
        self._is_grace_over = True
        self._collect()
        for delivery in list(self._running):
            delivery._cancel("the worker is stopping, and its grace period has ended")

    def on_change(self) -> None:
        self._fill_slots()
        if self._is_stopping or self.error:
            self._shared.changed.notify()

    def busy_slots(self) -> int:
        return sum(job in self._running for job in self._unheld)

    def _report_if_unheld(self, delivery: AsyncDelivery) -> None:
        """After a handler has returned. The server sends nothing for a slot that it believes to be busy."""
        if delivery in self._unheld:
            self._unheld.remove(delivery)
            self.session.report_busy_slots()

    def _fill_slots(self) -> None:
        if self._is_grace_over or self._fatal is not None:
            return
        wanted = len(self._running) + self.session.startable
        loop = self._threads.bridge.loop
        while self._taken < wanted and self._taken < self._concurrency:
            if self._is_threaded:
                try:
                    self._threads.start(self._work_in_thread, self._on_thread_done)
                except Exception as error:
                    return self._fail(error)
            else:
                task = start_task(loop, self._work_in_task(), self._context.copy())
                task.add_done_callback(self._on_task_done)
                self._tasks.add(task)
            self._taken += 1
        if self._taken and self._slots_timer is None:
            self._slots_timer = loop.call_later(SLOTS_CHECK, self._check_slots)

    def _take(self) -> AsyncDelivery | None:
        """Gives a slot to the oldest message that may start. Thread-safe."""
        if self._is_grace_over:
            return None
        if (delivery := self.session.take()) is not None:
            self._running.add(delivery)
        return delivery

    async def _ack_before_start(self, delivery: AsyncDelivery) -> AsyncDelivery | None:
        """Acks or starts an at-most-once message, and returns the delivery that takes over its slot, if any."""
        try:
            acked = await (delivery._start() if delivery._wire.start_first else delivery._ack_before_start())
        finally:
            self._running.discard(delivery)
        if acked is None:
            return None
        if self._is_grace_over:
            line = "%s: at-most-once %s is lost, because the grace period ended before it could start"
            acked._telemetry.log.warning(line, acked.queue, acked._label)
            return None
        self._running.add(acked)
        return acked

    async def _work_in_task(self) -> None:
        if not self._pacer.may_run():
            await self._pacer.wait()
        self.session.return_stale()
        if (delivery := self._take()) is not None:
            await self._pacer.run(self._handle(delivery))
        # The callback would cost another iteration of the event loop. It remains for a task that fails.
        task = cast("asyncio.Task[None]", asyncio.current_task())
        task.remove_done_callback(self._on_task_done)
        self._tasks.discard(task)
        self._free_slot(None)

    async def _handle(self, taken: AsyncDelivery) -> None:
        delivery = await self._ack_before_start(taken) if taken._wire.ack_first else taken
        if delivery is None:
            return
        try:
            await Handling(self._steps, delivery, self._threads, self._task).run()
        finally:
            self._running.discard(delivery)
            delivery._abandon()
            self._report_if_unheld(delivery)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._free_slot(None if task.cancelled() else task.exception())

    def _work_in_thread(self) -> None:
        bridge, turn_ends_at = self._threads.bridge, monotonic() + TURN_MAX
        # Under gevent, a forked child inherits the slots.
        while not bridge.process.is_inherited and (delivery := self._take()) is not None:
            if delivery._wire.ack_first and not (delivery := bridge.run(self._ack_before_start(delivery))):
                return
            handling = Handling(self._steps, delivery, self._threads, self._task)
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
            try:
                handling.settle()
            except Exception as error:
                self._fail(error)
            handling.delivery._abandon()
            self._report_if_unheld(handling.delivery)

    def _free_slot(self, error: BaseException | None) -> None:
        if isinstance(error, Exception):
            self._fail(error)
        self._taken -= 1
        self._stuck_since = math.inf
        self._fill_slots()
        if self._is_stopping:
            self._shared.changed.notify()

    def _fail(self, error: Exception) -> None:
        """Stops the worker after an exception that is not a handler's, such as a thread that cannot start."""
        if self._fatal is None:
            self._fatal = fatal_error(f"the worker of {self.session.queue}", error)
        self._shared.changed.notify()

    def _check_slots(self) -> None:
        """Runs every 50 ms while slots are taken, and once more after that."""
        self._slots_timer, running, now = None, list(self._running), monotonic()
        if self._is_grace_over:
            return
        self._unheld = {job for job in running if not self.session.holds(job)}
        self.session.report_busy_slots()
        if sum(job.is_lost for job in running) >= self._concurrency:
            self._stuck_since = min(self._stuck_since, now)
        if now - self._stuck_since >= self._shared.stuck_after and not self._is_stopping:
            self._stuck = Aborted(
                "all slots of a queue are held by cancelled handlers that do not return: "
                f"{self.describe_running()}; "
                "make them check `is_lost` or pass on CancelledError, and restart the process"
            )
        self.on_change()

    def describe_running(self) -> str:
        return ", ".join(f"{job._label} of {job.queue}" for job in list(self._running))
