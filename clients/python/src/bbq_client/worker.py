"""Workers: call a handler for each message, with bounded concurrency and graceful shutdown.

Invariants:
- A message is acked only after its handler, and all work that the handler returned, has finished.
- A message is settled either by its handler or by the worker, never by both.
- The worker does not settle the message of a cancelled handler, which may have returned unfinished.
- A cancelled handler does not count towards `concurrency`: a new slot replaces the one that it occupies.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from . import _tracing
from ._handlers import check_handler, finish, is_async
from ._threads import HandlerThreads, stopped_by_signals
from .delivery import AsyncDelivery, Delivery
from .message import Nack, Seconds, describe, seconds
from .subscription import AsyncSubscription, ConsumerOptions, SubscribeOptions, check_options

_log = logging.getLogger("bbq_client")

Handler = Callable[[AsyncDelivery], Awaitable[object]] | Callable[[Delivery], object]
# The default grace period at shutdown, in seconds. Kubernetes sends SIGKILL after 30.
GRACE = 25.0
# Seconds that cancelled handlers get to clean up.
CLEANUP_TIMEOUT = 2.0


class Permanent(Exception):
    """Raise this in a handler to dead-letter the message immediately, without further attempts."""


class RetryAfter(Exception):
    """Raise this in a handler to retry the message after `delay` seconds instead of the queue's backoff."""

    def __init__(self, delay: Seconds, reason: str = "") -> None:
        self.delay = seconds(delay)
        super().__init__(reason or f"retry in {self.delay} s")


class Snooze(Exception):
    """Raise this in a handler to get the message again after `delay` seconds. The attempt does not count."""

    def __init__(self, delay: Seconds) -> None:
        self.delay = seconds(delay)


class Worker:
    """One run of `work`. `subscribe` is the client's method of that name."""

    def __init__(
        self,
        subscribe: Callable[..., AsyncSubscription],
        queue: str,
        handler: Handler,
        concurrency: int,
        grace: float,
        options: ConsumerOptions,
    ) -> None:
        if concurrency < 1:
            raise ValueError(f"concurrency is {concurrency}; it must be at least 1")
        check_handler(handler)
        check_options(options, SubscribeOptions.__annotations__)
        self._subscribe, self._queue, self._grace = subscribe, queue, grace
        self._concurrency, self._options = concurrency, options
        self._handler: Callable[[Any], Any] = handler
        self._is_async = is_async(handler)
        self._running: set[AsyncDelivery] = set()
        # The tasks that take messages, each one at a time.
        self._slots: set[asyncio.Task[None]] = set()
        self._stopping = asyncio.Event()
        self._ended = asyncio.Event()

    async def run(self) -> None:
        """Handles messages until it is stopped. Raises the error that ends the subscription, if any."""
        loop, concurrency = asyncio.get_running_loop(), self._concurrency
        threads = HandlerThreads(loop)
        # Prefetch a quarter more, so that a message is ready when a handler finishes. Below a concurrency
        # of 4 this is none: a prefetched message would wait behind a long job while other workers idle.
        in_flight = concurrency + concurrency // 4
        options: ConsumerOptions = {"max_in_flight": in_flight, **self._options}
        subscription = self._subscribe(self._queue, concurrency=concurrency, **options)
        slots, context = self._slots, contextvars.copy_context()

        def add_slot() -> None:
            slot = loop.create_task(self._work(subscription, threads, add_slot), context=context.copy())
            slot.add_done_callback(self._on_slot_done)
            slots.add(slot)

        for _ in range(concurrency):
            add_slot()
        try:
            with stopped_by_signals(lambda: loop.call_soon_threadsafe(self._stopping.set)):
                await self._stopping.wait()
                subscription._drain()
                await asyncio.wait(slots, timeout=self._grace)
        finally:
            subscription._stop_yielding()
            for delivery in self._running:
                delivery._cancel("the worker is stopping")
            await asyncio.wait(slots, timeout=CLEANUP_TIMEOUT)
            for slot in slots:
                slot.cancel()
            await subscription._close(None)
            threads.stop()
            self._ended.set()
        for slot in slots:
            if slot.done() and not slot.cancelled() and (error := slot.exception()):
                raise error

    def stop(self) -> None:
        """Starts a graceful shutdown."""
        self._stopping.set()

    async def stop_and_wait(self) -> None:
        self.stop()
        await self._ended.wait()

    def _on_slot_done(self, slot: asyncio.Task[None]) -> None:
        # A slot that was not replaced ends only with the subscription.
        if slot in self._slots:
            self.stop()

    async def _work(
        self, subscription: AsyncSubscription, threads: HandlerThreads, add_slot: Callable[[], None]
    ) -> None:
        while delivery := await subscription._take_next():
            with _tracing.process(delivery) as span:
                error = await self._call_handler(delivery, threads, add_slot)
                if error is not None and not isinstance(error, Snooze):
                    span.fail(error)
                    if not delivery.is_lost:
                        _warn(delivery, "failed", describe(error), error)
                if delivery.is_lost:
                    subscription._leases.release(delivery)
                    return self._slots.discard(asyncio.current_task())
                delivery._settle_later(None if error is None else _nack_for(error))

    async def _call_handler(
        self, delivery: AsyncDelivery, threads: HandlerThreads, add_slot: Callable[[], None]
    ) -> Exception | None:
        """Runs the handler and the work that it returns. Returns their error, if any."""
        task, in_thread, was_interrupted = asyncio.current_task(), not self._is_async, False
        assert task is not None

        def cancel(why: str) -> None:
            nonlocal was_interrupted
            _warn(delivery, "is cancelled", f"{why}; a handler that ignores this keeps running")
            # A thread cannot be interrupted, but it can check `is_lost`.
            was_interrupted = not in_thread and task.cancel()
            add_slot()

        delivery._on_cancel = cancel
        self._running.add(delivery)
        try:
            if self._is_async:
                if (result := await self._handler(delivery)) is not None:
                    await finish(result)
                return None
            job = _HandlerDelivery(delivery, asyncio.get_running_loop())
            result, in_thread = await threads.call(self._handler, job), False
            if delivery.is_lost and inspect.iscoroutine(result):
                result.close()
                raise asyncio.CancelledError
            await finish(result)
            await job._finish_calls()
            return None
        except asyncio.CancelledError:
            if task.cancelling() > was_interrupted:
                raise
            return RuntimeError("the handler, or a future that it awaited, was cancelled")
        except Exception as error:
            return error
        finally:
            delivery._on_cancel = None
            self._running.discard(delivery)
            if was_interrupted:
                task.uncancel()


class _HandlerDelivery(Delivery):
    """The delivery of a handler that starts in a thread.

    Such a handler may return a coroutine, as `lambda job: send(job)` does. The coroutine runs on the event
    loop, where blocking would deadlock, so there the methods return awaitables instead.
    """

    __slots__ = ("_calls",)

    def __init__(self, delivery: AsyncDelivery, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(delivery, loop)
        self._calls: list[Coroutine[Any, Any, None]] = []

    def _run(self, call: Coroutine[Any, Any, None]) -> Any:
        if asyncio._get_running_loop() is not self._loop:
            return super()._run(call)
        self._calls.append(call)
        return call

    async def _finish_calls(self) -> None:
        """Runs the calls that the handler did not await: an ack must not replace an `ack_and_publish`."""
        for call in self._calls:
            if inspect.getcoroutinestate(call) == inspect.CORO_CREATED:
                await call


def _nack_for(error: Exception) -> Nack:
    if isinstance(error, Permanent):
        return Nack(dead_letter=True, reason=str(error) or "permanent")
    if isinstance(error, RetryAfter):
        return Nack(error.delay, reason=str(error))
    if isinstance(error, Snooze):
        return Nack(error.delay, snooze=True)
    return Nack(reason=describe(error))


def _warn(job: AsyncDelivery, event: str, why: str, error: Exception | None = None) -> None:
    line = "%s: message %d %s at attempt %d: %s"
    _log.warning(line, job.queue, job.sequence, event, job.attempt, why, exc_info=error)
