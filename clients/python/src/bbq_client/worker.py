"""Workers: call a handler for each message of one or more queues, and shut down gracefully.

Each queue has its own slots; see `_slots`.

Invariants:
- All queues stop together, also if only one of them has failed.
- Every way to stop gives running handlers the same grace period.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress

from ._background import Condition
from ._handling import Handler, Middleware, steps_of
from ._native import Hub
from ._session import ConsumerOptions, Session, check_options
from ._slots import Shared, Slots
from ._stub import QueueStub
from ._threads import Bridge, HandlerThreads
from .errors import BbqError

# The default number of slots of each queue.
CONCURRENCY = 8
# The default grace period at shutdown, in seconds. Kubernetes sends SIGKILL after 30.
GRACE = 25.0
# Seconds that cancelled handlers get to return before their messages are requeued anyway.
CLEANUP_TIMEOUT = 2.0


class Worker:
    """One run of `work`."""

    def __init__(
        self,
        queue: str | Mapping[str, Handler],
        handler: Handler | None,
        middleware: Sequence[Middleware],
        concurrency: int | Mapping[str, int],
        grace: float,
        options: ConsumerOptions,
    ) -> None:
        if isinstance(queue, str) and handler is not None:
            queue = {queue: handler}
        elif handler is not None or not queue or not isinstance(queue, Mapping):
            raise TypeError("pass a queue and a handler, or a dict with a handler for each queue")
        check_options(options)
        self._steps = {name: steps_of(each, middleware) for name, each in queue.items()}
        self._concurrency = concurrency_by_queue(list(queue), concurrency)
        self._grace, self._options = grace, options
        self._queues: list[Slots] = []
        self._changed = Condition()
        self._failure: BbqError | None = None
        self._is_stopping = self._is_aborted = self._has_ended = False

    @property
    def sessions(self) -> list[Session]:
        return [slots.session for slots in self._queues]

    async def run(self, stub: QueueStub, consumer_name: str, bridge: Bridge, hub: Hub | None) -> None:
        """Handles messages until it is stopped or cancelled. Raises the error that stopped it, if any.

        `bridge` leads to the running loop. With a `hub`, blocking handlers run in its greenlets.
        """
        stub.telemetry.find_meter_provider()
        shared = Shared(
            stub=stub,
            session_id=secrets.token_hex(16),
            options={"consumer_name": consumer_name, **self._options},
            threads=HandlerThreads(bridge, hub),
            # Without a grace period, a handler still gets the time to clean up.
            stuck_after=max(self._grace, CLEANUP_TIMEOUT),
            changed=self._changed,
        )
        try:
            # One by one, so that the earlier sessions are left if a later one cannot be created.
            for queue, steps in self._steps.items():
                self._queues.append(Slots(queue, steps, self._concurrency[queue], shared))
            await self._changed.until(lambda: self._is_stopping or self._error())
        finally:
            if bridge.is_on_loop:
                await self._shut_down(shared.threads)
        if (error := self._error()) is not None:
            raise error

    def stop(self) -> None:
        """Starts a graceful shutdown."""
        self._is_stopping = True
        self._changed.notify()

    def fail(self, error: BbqError) -> None:
        """Starts a graceful shutdown, after which `run` raises `error`."""
        self._failure = error
        self.stop()

    def abort(self) -> None:
        """Starts a shutdown without a grace period."""
        self._is_aborted = True
        self.stop()

    async def ended(self) -> None:
        await self._changed.until(lambda: self._has_ended)

    def _error(self) -> BbqError | None:
        return self._failure or next((slots.error for slots in self._queues if slots.error), None)

    async def _shut_down(self, threads: HandlerThreads) -> None:
        """A cancellation during the grace period ends that period."""
        self._is_stopping = True
        for slots in self._queues:
            slots.drain()
        try:
            await self._changed.until(
                lambda: self._is_aborted or all(slots.is_drained for slots in self._queues), self._grace
            )
        finally:
            try:
                await self._cancel_handlers()
                await asyncio.gather(*(session.leave() for session in self.sessions))
            finally:
                threads.stop()
                self._has_ended = True
                self._changed.notify()

    async def _cancel_handlers(self) -> None:
        for slots in self._queues:
            slots.end_grace()
        # The sessions must be left even if this wait is cancelled.
        with suppress(asyncio.CancelledError):
            await self._changed.until(lambda: all(slots.are_free for slots in self._queues), CLEANUP_TIMEOUT)
        for slots in self._queues:
            if running := slots.describe_running():
                slots.session.stub.telemetry.log.warning(
                    "the worker has stopped, but the handlers of %s still run", running
                )


def concurrency_by_queue(queues: list[str], concurrency: int | Mapping[str, int]) -> dict[str, int]:
    given = concurrency if isinstance(concurrency, Mapping) else dict.fromkeys(queues, concurrency)
    for queue, count in given.items():
        if queue not in queues:
            raise ValueError(f"concurrency names {queue!r}, which has no handler; the queues are {queues}")
        if count < 1:
            raise ValueError(f"concurrency is {count} for {queue!r}; it must be at least 1")
    return {queue: given.get(queue, CONCURRENCY) for queue in queues}
