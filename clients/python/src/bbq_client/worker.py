"""Workers: call a handler for each message, with bounded concurrency and graceful shutdown.

A *slot* is a task that takes one message and handles it, as `_handling` describes.

Invariants:
- Until the subscription ends, there are `concurrency` slots: a new one replaces each that ends.
- A cancelled handler does not count towards `concurrency`: its slot is replaced at once.
- A slot ends with its handler. It does not wait for the confirmation of the ack or nack.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from . import _log
from ._handling import Handler, Handling, Middleware, steps_of
from ._native import Hub
from ._threads import Bridge, HandlerThreads
from .delivery import AsyncDelivery
from .subscription import PREFETCH_MAX, AsyncSubscription, ConsumerOptions, SubscribeOptions, check_options

# The default grace period at shutdown, in seconds. Kubernetes sends SIGKILL after 30.
GRACE = 25.0
# Seconds that cancelled handlers get to clean up.
CLEANUP_TIMEOUT = 2.0


class Worker:
    """One run of `work`. `subscribe` is the client's `_subscribe`."""

    # These are set by `run`.
    _subscription: AsyncSubscription
    _threads: HandlerThreads
    _context: contextvars.Context
    # Whether the task of `run` is being cancelled.
    _is_aborted: Callable[[], bool]

    def __init__(
        self,
        subscribe: Callable[[str, SubscribeOptions, int], AsyncSubscription],
        queue: str,
        handler: Handler,
        middleware: Sequence[Middleware],
        concurrency: int,
        grace: float,
        options: ConsumerOptions,
    ) -> None:
        if concurrency < 1:
            raise ValueError(f"concurrency is {concurrency}; it must be at least 1")
        self._steps = steps_of(handler, middleware)
        check_options(options, SubscribeOptions.__annotations__)
        self._subscribe, self._queue, self._grace = subscribe, queue, grace
        self._concurrency, self._options = concurrency, options
        self._running: set[AsyncDelivery] = set()
        self._slots: set[asyncio.Task[None]] = set()
        # The slots of cancelled handlers that are still running.
        self._replaced: set[asyncio.Task[None]] = set()
        self._error: Exception | None = None
        self._stopping = asyncio.Event()
        self._ended = asyncio.Event()

    async def run(self, bridge: Bridge, hub: Hub | None) -> None:
        """Handles messages until it is stopped. Raises the error that ends the subscription, if any.

        `bridge` leads to the running loop. With a `hub`, blocking handlers run in its greenlets.
        """
        task, concurrency = asyncio.current_task(), self._concurrency
        assert task is not None
        cancellations = task.cancelling()
        self._is_aborted = lambda: task.cancelling() > cancellations
        self._threads, self._context = HandlerThreads(bridge, hub), contextvars.copy_context()
        options: SubscribeOptions = {"max_in_flight": concurrency, "concurrency": concurrency}
        options.update(cast(SubscribeOptions, self._options))
        max_prefetch = 0 if "max_in_flight" in self._options else PREFETCH_MAX
        self._subscription = self._subscribe(self._queue, options, max_prefetch)
        for _ in range(concurrency):
            self._add_slot()
        grace_left = 0.0
        try:
            await self._stopping.wait()
            grace_end = bridge.loop.time() + self._grace
            self._subscription._drain()
            await self._wait_for_slots(self._grace)
            grace_left = grace_end - bridge.loop.time()
        finally:
            if not bridge.process.is_inherited:
                await self._shut_down(grace_left)
        if self._error is not None:
            raise self._error

    async def _shut_down(self, grace_left: float) -> None:
        self.stop()
        try:
            self._subscription._stop_yielding()
            for delivery in self._running:
                delivery._cancel("the worker is stopping")
            await self._wait_for_slots(CLEANUP_TIMEOUT)
            for slot in self._slots | self._replaced:
                slot.cancel()
            # Finished work that is not acked would be done again, so it gets the rest of the grace period.
            await self._subscription._close(None, grace_left)
        finally:
            self._threads.stop()
            self._ended.set()

    async def _wait_for_slots(self, timeout: float) -> None:
        """Also waits for the slots that are added meanwhile."""
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout
        while (slots := self._slots | self._replaced) and loop.time() < end:
            await asyncio.wait(slots, timeout=end - loop.time())

    def stop(self) -> None:
        """Starts a graceful shutdown."""
        self._stopping.set()

    async def stop_and_wait(self) -> None:
        self.stop()
        await self._ended.wait()

    def _add_slot(self) -> None:
        is_needed = not self._stopping.is_set() or self._subscription._yields_after_drain
        if is_needed and not self._is_aborted():
            slot = self._threads.bridge.loop.create_task(self._work(), context=self._context.copy())
            slot.add_done_callback(self._on_slot_done)
            self._slots.add(slot)

    def _replace(self, slot: asyncio.Task[None]) -> None:
        self._replaced.add(slot)
        self._renew(slot)

    def _renew(self, slot: asyncio.Task[None]) -> None:
        if slot in self._slots:
            self._slots.discard(slot)
            self._add_slot()

    def _on_slot_done(self, slot: asyncio.Task[None]) -> None:
        self._replaced.discard(slot)
        self._renew(slot)
        if not slot.cancelled() and isinstance(error := slot.exception(), Exception):
            _log.warning("%s: cannot handle a message", self._queue, error=error)

    async def _work(self) -> None:
        try:
            delivery = await self._subscription._take_next()
        except Exception as error:
            self._error, delivery = error, None
        if delivery is None:
            return self.stop()
        slot = asyncio.current_task()
        assert slot is not None
        self._running.add(delivery)
        try:
            await Handling(self._steps, delivery, self._threads, partial(self._replace, slot)).run()
        finally:
            self._running.discard(delivery)
            delivery._abandon()
        # One loop iteration sooner than the done callback, and cheaper.
        slot.remove_done_callback(self._on_slot_done)
        self._replaced.discard(slot)
        self._renew(slot)
