"""Workers: a handler for each message, so many at once.

Always true:
- a message is settled after its handler has ended, and by the handler itself or by what became of it, never by both;
- a worker that ends has given back all that it had, and let handlers finish as long as they had time to.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any

from . import _tracing
from ._threads import Threads, stopped_by_signals
from .delivery import AsyncDelivery, Delivery, Nack
from .errors import Permanent, RetryAfter
from .subscription import AsyncSubscription, ConsumerOptions, SubscribeOptions, check_options

if TYPE_CHECKING:
    from .client import AsyncClient

_log = logging.getLogger("bbq_client")

Handler = Callable[[AsyncDelivery], Awaitable[object]] | Callable[[Delivery], object]
# How long handlers have to finish when the worker is to end, in seconds. Kubernetes kills after 30.
GRACE = 25.0
# How long those that were cancelled may clean up.
CLEANING_UP = 2.0
# After so many messages whose handlers waited for nothing, all else has its turn: their acks go, and others come.
TOGETHER = 64
# How much of what a handler raised is told to the server.
REASON_BYTES_MAX = 1024


class Worker:
    """One `AsyncClient.work`."""

    def __init__(
        self, client: AsyncClient, queue: str, handler: Handler, concurrency: int, grace: float, options: ConsumerOptions
    ) -> None:
        if concurrency < 1:
            raise ValueError(f"concurrency is {concurrency}; it must be at least 1")
        _check_handler(handler)
        check_options(options, SubscribeOptions.__annotations__)
        self._client, self._queue, self._grace = client, queue, grace
        self._concurrency, self._options = concurrency, options
        self._handler: Callable[[Any], Any] = handler
        self._is_async = _is_async(handler)
        self._stopping = asyncio.Event()
        self._ended = asyncio.Event()

    async def run(self) -> None:
        """Works until it is stopped, or the queue cannot be consumed."""
        loop, concurrency = asyncio.get_running_loop(), self._concurrency
        threads = Threads(loop)
        # A little more than it works on, so that the next message is there when a handler ends. Where few are worked on, one that
        # is fetched ahead would wait behind a long job while others are idle.
        in_flight = concurrency + concurrency // 4
        options: ConsumerOptions = {"max_in_flight": in_flight, **self._options}
        subscription = self._client.subscribe(self._queue, concurrency=concurrency, **options)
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
            await asyncio.wait(slots, timeout=CLEANING_UP)
            if closing is not None:
                await asyncio.wait({closing})
            await self._client._settled(self._queue)
            await subscription._end()
            threads.stop()
            self._ended.set()
        for slot in slots:
            if slot.done() and not slot.cancelled() and (error := slot.exception()):
                raise error

    def stop(self) -> None:
        """Takes no more messages, and ends when the handlers have finished."""
        self._stopping.set()

    async def stop_and_wait(self) -> None:
        """The same, and waits until it has ended."""
        self.stop()
        await self._ended.wait()

    async def _work(self, subscription: AsyncSubscription, threads: Threads) -> None:
        handled = 0
        while delivery := await subscription._take_next():
            await self._handle(delivery, threads)
            handled += 1
            if handled % TOGETHER == 0:
                await asyncio.sleep(0)

    async def _handle(self, delivery: AsyncDelivery, threads: Threads) -> None:
        with _tracing.process(delivery) as span:
            await self._handle_within(span, delivery, threads)

    async def _handle_within(self, span: _tracing.Span, delivery: AsyncDelivery, threads: Threads) -> None:
        task, cancels = asyncio.current_task(), 0
        assert task is not None

        def cancel() -> None:
            nonlocal cancels
            cancels += 1
            task.cancel()

        verdict: Nack | None = None
        try:
            if self._is_async:
                delivery._cancel = cancel
                if (result := await self._handler(delivery)) is not None:
                    await _finish(result)
            else:
                job = _HandlerDelivery(delivery, asyncio.get_running_loop())
                result = await threads.call(self._handler, job)
                if not delivery.is_lost or delivery.is_settled:
                    delivery._cancel = cancel
                    await _finish(result)
                    await job._finish_calls()
                elif inspect.iscoroutine(result):
                    result.close()
        except BaseException as raised:
            error = raised
            if isinstance(error, asyncio.CancelledError) and not task.cancelling():
                # Nobody cancelled this task, so the handler depended on a future that was cancelled.
                error = RuntimeError("a future or task of the handler was cancelled")
            if isinstance(error, asyncio.CancelledError) and not cancels:
                self._give_back(delivery)
                raise
            if not isinstance(error, Exception | asyncio.CancelledError):
                raise
            if isinstance(error, Exception):
                verdict = _verdict(error)
                span.fail(error)
                if not delivery.is_lost:
                    _log.warning("%s: message %d failed at attempt %d: %r", self._queue, delivery.sequence, delivery.attempt, error)
        finally:
            delivery._cancel = None
        for _ in range(cancels):
            task.uncancel()
        if task.cancelling():
            raise asyncio.CancelledError
        if delivery.is_lost and not delivery.is_settled:
            span.fail(asyncio.CancelledError("its lease is over"))
            _log.warning("%s: message %d was lost while it was worked on: its lease is over", self._queue, delivery.sequence)
        else:
            delivery._settle_later(verdict)

    def _give_back(self, delivery: AsyncDelivery) -> None:
        """The worker ends before the handler has. That is not the message's fault, so the attempt does not count."""
        _log.warning("%s: message %d is given back: there was no time to finish it", self._queue, delivery.sequence)
        delivery._settle_later(Nack(unstarted=True))
        # A handler in a thread goes on, and can see here that nobody waits for it.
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


def _check_handler(handler: object) -> None:
    if not callable(handler):
        raise TypeError(f"the handler is not callable: {handler!r}; pass the function without calling it")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("the handler is a generator function, so a call would not run it; remove `yield`")


async def _finish(result: Any) -> None:
    """Waits for the work that a handler returned: an awaitable, a future, or a collection of them.

    Raises TypeError if the result is work that has not started and cannot be awaited.
    """
    if isinstance(result, list | tuple | set | dict):
        items = result.values() if isinstance(result, dict) else result
        if pending := [_finish(item) for item in items if _is_pending(item)]:
            await asyncio.gather(*pending)
    elif _is_pending(result):
        # Some awaitables, such as connection pools, resolve to themselves.
        if (value := await _on_this_loop(result)) is not result:
            await _finish(value)
    elif kind := _lazy_kind(result):
        raise TypeError(f"the handler returned {kind}, whose code has not run; run it in the handler")


def _is_pending(value: object) -> bool:
    return inspect.isawaitable(value) or isinstance(value, Future)


def _on_this_loop(pending: Any) -> Any:
    """Adapts a future of a thread pool or of another event loop, so that the running loop can await it."""
    if asyncio.isfuture(pending) and pending.get_loop() is not asyncio.get_running_loop():
        pending = asyncio.run_coroutine_threadsafe(asyncio.wait_for(pending, None), pending.get_loop())
    return asyncio.wrap_future(pending) if isinstance(pending, Future) else pending


def _lazy_kind(value: object) -> str | None:
    """Describes a value that runs code only when it is iterated or called; None for any other value."""
    if inspect.isgenerator(value):
        return "a generator"
    if inspect.isasyncgen(value):
        return "an async generator"
    if isinstance(value, map | filter):
        return "a lazy iterator"
    if inspect.isroutine(value) or isinstance(value, partial) or _is_async(value):
        return "a function"
    return None


def _is_async(handler: Any) -> bool:
    call = getattr(handler, "__call__", None)  # noqa: B004
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(call)


def _verdict(error: Exception) -> Nack:
    if isinstance(error, Permanent):
        return Nack(dead_letter=True, reason=cut(str(error) or "permanent"))
    if isinstance(error, RetryAfter):
        return Nack(error.delay, reason=cut(str(error)))
    try:
        text = f"{type(error).__name__}: {error}"
    except Exception:
        text = type(error).__name__
    return Nack(reason=cut(text))


def cut(reason: str) -> str:
    """As much of a reason as the server takes."""
    return reason.encode("utf-8", "replace")[:REASON_BYTES_MAX].decode("utf-8", "ignore")
