"""Workers: call a handler for each message, with bounded concurrency and graceful shutdown.

Invariants:
- A message is acked only after its handler, and all work that the handler returned, has finished.
- A message is settled either by its handler or by the worker, never by both.
- A stopping worker gives handlers the grace period to finish, then requeues everything that it holds.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from . import _tracing
from ._handlers import check_handler, finish, is_async
from ._threads import HandlerThreads, stopped_by_signals
from .delivery import AsyncDelivery, Delivery
from .errors import Permanent, RetryAfter
from .message import Nack
from .subscription import AsyncSubscription, ConsumerOptions, SubscribeOptions, check_options

_log = logging.getLogger("bbq_client")

Handler = Callable[[AsyncDelivery], Awaitable[object]] | Callable[[Delivery], object]
# The default grace period at shutdown, in seconds. Kubernetes sends SIGKILL after 30.
GRACE = 25.0
# Seconds that cancelled handlers get to clean up.
CLEANUP_TIMEOUT = 2.0
# Handlers that never suspend would starve acks and deliveries, so yield after this many messages.
YIELD_EVERY = 64
# The server's limit on a nack's reason.
REASON_BYTES_MAX = 1024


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
        slots = {asyncio.create_task(self._work(subscription, threads)) for _ in range(concurrency)}
        stopping = asyncio.create_task(self._stopping.wait())
        closing: asyncio.Task[None] | None = None
        try:
            with stopped_by_signals(lambda: loop.call_soon_threadsafe(self._stopping.set)):
                await asyncio.wait({stopping, *slots}, return_when=asyncio.FIRST_COMPLETED)
                closing = asyncio.create_task(subscription.close())
                await asyncio.wait(slots, timeout=self._grace)
        finally:
            for task in (stopping, *slots):
                task.cancel()
            await asyncio.wait(slots, timeout=CLEANUP_TIMEOUT)
            if closing is not None:
                await asyncio.wait({closing})
            await subscription._flush_settlements()
            await subscription._end()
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

    async def _work(self, subscription: AsyncSubscription, threads: HandlerThreads) -> None:
        handled = 0
        while delivery := await subscription._take_next():
            await self._handle(delivery, threads)
            handled += 1
            if handled % YIELD_EVERY == 0:
                await asyncio.sleep(0)

    async def _handle(self, delivery: AsyncDelivery, threads: HandlerThreads) -> None:
        with _tracing.process(delivery) as span:
            await self._handle_in_span(span, delivery, threads)

    async def _handle_in_span(
        self, span: _tracing.Span, delivery: AsyncDelivery, threads: HandlerThreads
    ) -> None:
        task, cancels = asyncio.current_task(), 0
        assert task is not None

        def cancel() -> None:
            nonlocal cancels
            cancels += 1
            task.cancel()

        nack: Nack | None = None
        try:
            await self._call_handler(delivery, threads, cancel)
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, Exception):
                nack = self._failed(span, delivery, error)
            elif not task.cancelling():
                # This task was not cancelled, so the handler depended on a future that was.
                nack = self._failed(span, delivery, RuntimeError("a future of the handler was cancelled"))
            elif not cancels:
                self._requeue(delivery)
                raise
        finally:
            delivery._cancel = None
        for _ in range(cancels):
            task.uncancel()
        if task.cancelling():
            raise asyncio.CancelledError
        if delivery.is_lost and not delivery.is_settled:
            span.fail(asyncio.CancelledError("the lease was lost"))
            _log.warning(
                "%s: lost the lease of message %d while its handler ran", self._queue, delivery.sequence
            )
        else:
            delivery._settle_later(nack)

    async def _call_handler(
        self, delivery: AsyncDelivery, threads: HandlerThreads, cancel: Callable[[], None]
    ) -> None:
        """Runs the handler and the work that it returns. A lost lease calls `cancel`, except in a thread."""
        if self._is_async:
            delivery._cancel = cancel
            if (result := await self._handler(delivery)) is not None:
                await finish(result)
            return
        job = _HandlerDelivery(delivery, asyncio.get_running_loop())
        result = await threads.call(self._handler, job)
        if not delivery.is_lost or delivery.is_settled:
            delivery._cancel = cancel
            await finish(result)
            await job._finish_calls()
        elif inspect.iscoroutine(result):
            result.close()

    def _failed(self, span: _tracing.Span, delivery: AsyncDelivery, error: Exception) -> Nack:
        """Reports a handler's exception, and returns the nack for it."""
        span.fail(error)
        if not delivery.is_lost:
            _log.warning(
                "%s: message %d failed at attempt %d: %r",
                self._queue,
                delivery.sequence,
                delivery.attempt,
                error,
            )
        return _nack_for(error)

    def _requeue(self, delivery: AsyncDelivery) -> None:
        """Requeues a message whose handler was interrupted by shutdown. The attempt does not count."""
        _log.warning(
            "%s: requeuing message %d: its handler did not finish within the grace period",
            self._queue,
            delivery.sequence,
        )
        delivery._settle_later(Nack(unstarted=True))
        # A threaded handler cannot be cancelled, but it can check this flag.
        delivery.is_lost = True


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
        return Nack(dead_letter=True, reason=_truncate(str(error) or "permanent"))
    if isinstance(error, RetryAfter):
        return Nack(error.delay, reason=_truncate(str(error)))
    try:
        text = f"{type(error).__name__}: {error}"
    except Exception:
        text = type(error).__name__
    return Nack(reason=_truncate(text))


def _truncate(reason: str) -> str:
    """Truncates to the server's limit, at a character boundary."""
    return reason.encode("utf-8", "replace")[:REASON_BYTES_MAX].decode("utf-8", "ignore")
