"""One delivery's way through the middleware and the handler, to its settlement.

Each *step*, a middleware or the handler, is either a coroutine function, which runs on the event loop, or
blocks, and runs in a thread. Consecutive blocking steps share their thread.

Invariants:
- A message is acked only after all steps, and all work that they returned, have finished.
- Any other ending, including a BaseException and a cancellation that is not the worker's, is a nack.
- A message is settled either by its handler or by the worker, never by both.
- The worker does not settle the message of a handler that it cancelled, which may have returned unfinished.
- `cancel_message` is only a request: it interrupts what the handler awaits, never a middleware or the wait
  for a thread, and the message is settled as usual once they have returned.
"""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from time import monotonic
from typing import Any, NamedTuple, TypeVar

from . import _attempts, _exit, _signals, _tracing
from ._failures import nack_for
from ._handlers import check_handler, finish, is_async, may_hold_work
from ._threads import Bridge, HandlerThreads
from ._waiting import Caller
from .delivery import AsyncDelivery, Delivery
from .message import Nack

Result = TypeVar("Result")
Call = Coroutine[Any, Any, Any]
Handler = Callable[[AsyncDelivery], Awaitable[object]] | Callable[[Delivery], object]
"""What `work` calls for each message. Returning acks the message, and raising nacks it."""
Middleware = (
    Callable[[AsyncDelivery, Callable[[], Awaitable[None]]], Awaitable[object]]
    | Callable[[Delivery, Callable[[], None]], object]
)
"""Wraps a handler. Its second argument runs the later middleware and the handler, and raises as they do."""


class Step(NamedTuple):
    function: Callable[..., Any]
    is_async: bool


def steps_of(handler: Handler, middleware: Sequence[Middleware]) -> list[Step]:
    """The steps from the outermost. Raises TypeError if calling one of them would not run it."""
    if callable(middleware):
        raise TypeError("middleware must be a list; put a single function in a list")
    wrappers = list(middleware)
    for wrapper in wrappers:
        check_handler(wrapper, "a middleware")
    check_handler(handler, "the handler")
    return [Step(function, is_async(function)) for function in (*wrappers, handler)]


class Handling:
    """Handles one delivery: call `run`, or `run_in_thread` and `settle`. `worker` is the task of `work`."""

    # The defaults are in the class, because one of these is created for each message.
    _blocking_delivery: Delivery | None = None
    # The number of threads and of `next` calls that are running.
    _running = 0
    _idle: asyncio.Future[None] | None = None
    # The errors of `next` calls that ended after their middleware had returned. None until then.
    _late_errors: list[BaseException] | None = None
    # Whether this process is a child that one of these steps forked.
    _has_forked = False
    # Whether the steps ended without being cancelled, and then the nack, or None for an ack.
    _has_result = False
    _nack: Nack | None = None
    _span = _tracing.NO_SPAN

    def __init__(
        self,
        steps: list[Step],
        delivery: AsyncDelivery,
        threads: HandlerThreads,
        worker: asyncio.Task[Any] | None = None,
    ) -> None:
        self._steps, self.delivery, self._threads, self._worker = steps, delivery, threads, worker
        # The tasks that a cancellation interrupts.
        self._tasks: set[asyncio.Task[Any]] = set()
        # The coroutines that steps got from the client, and may have forgotten to await.
        self._calls: list[Call] = []
        delivery._on_cancel = self._cancel
        delivery._started_at = monotonic()

    async def run(self) -> BaseException | None:
        """Runs the steps and starts the settlement. Returns the exception that ended them, if any.

        It needs a task of its own, because a handler may cancel its task or change its context.
        """
        _current.set(self)
        with self._caller(), self.delivery._telemetry.tracing.process(self.delivery) as span:
            error = await self._capture(self._run_steps())
            self._record(error, span)
            self.settle()
        if self._running:
            # The wait for a thread was cancelled, but a thread cannot be interrupted.
            self.delivery.is_lost = True
            await self._until_idle()
        return error

    def run_in_thread(self) -> None:
        """Runs steps that all block. The event loop is involved only if they return work."""
        _current.set(self)
        with self._caller(), self.delivery._telemetry.tracing.process(self.delivery) as span:
            error = None
            try:
                result = self._call_here(0)
                if self._calls or may_hold_work(result):
                    error = self._threads.bridge.run(
                        self._finish_on_loop(self._finish_result(result), result)
                    )
                else:
                    self._keep(0, result)
            except BaseException as raised:
                error = raised
            self._record(error, span)

    def _caller(self) -> Caller:
        job = self.delivery
        return Caller(job._settler.stub.profile, job.queue, lambda: job.is_lost or job.is_cancelled)

    def _record(self, error: BaseException | None, span: _tracing.Span) -> None:
        delivery = self.delivery
        delivery._on_cancel = None
        self._has_result, self._span = not delivery.is_lost, span
        if error is None and _attempts.is_unobserved_success(delivery):
            return
        # Under gevent, the other handlers go on in a forked child, and fail there.
        if self._threads.bridge.process.is_inherited:
            return
        failure = None
        if error is not None:
            self._nack = nack_for(error)
            if not self._nack.snooze and not delivery.is_cancelled:
                failure = error
                span.fail(error)
            if self._blocking_delivery is not None and self._blocking_delivery._is_acked:
                # The handler's `ack_later` came first, but may still be on its way to the event loop.
                self._nack = None
        _attempts.record(delivery, self._nack, failure if self._has_result else None)

    def settle(self) -> None:
        """Starts the ack or nack that the steps' ending asks for. Runs on the event loop."""
        if not self._has_result:
            return
        if self._span.context is None:
            return self.delivery._settle_untraced(self._nack)
        with _tracing.use_context(self._span.context):
            self.delivery._settle_later(self._nack)

    def _cancel(self, why: str) -> None:
        for task in self._tasks:
            task.cancel()
        reason = f"{why}; a handler that ignores this keeps its slot"
        _attempts.record(self.delivery, Nack(reason=reason), None)

    async def _capture(self, work: Coroutine[Any, Any, None]) -> BaseException | None:
        """Returns the exception of `work`. Raised in a task, SystemExit would end the event loop."""
        task, error = asyncio.current_task(), None
        assert task is not None
        self._tasks.add(task)
        try:
            await work
        except BaseException as raised:
            # GeneratorExit also arrives when an abandoned task is garbage collected.
            is_collected = not self._threads.bridge.is_on_loop or asyncio.current_task() is not task
            if is_collected or _signals.is_interrupt(raised):
                raise
            error = raised
        finally:
            self._tasks.discard(task)
        if task.cancelling():
            if self._worker is not None and self._worker.cancelling():
                # Something is cancelling all tasks, as `asyncio.run` does. That is not the message's fault.
                self.delivery.is_lost = True
            # Absorbs a cancellation that the handler requested, but did not wait for.
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        return error

    async def _run_steps(self) -> None:
        await self._call(0)
        if self._calls or self._running:
            await self._finish_calls()

    async def _finish_result(self, result: object) -> None:
        await self._finish(0, result)
        await self._finish_calls()

    def _is_handler_of_job(self, index: int) -> bool:
        """Whether the step is the handler, and the message has an id."""
        return index + 1 == len(self._steps) and bool(self.delivery.id)

    async def _finish(self, index: int, result: object) -> None:
        """Waits for the work that a step has returned."""
        if self._is_handler_of_job(index) and inspect.isawaitable(result):
            self._keep(index, await self._interruptibly(finish(result)))
        else:
            self._keep(index, await finish(result))

    def _keep(self, index: int, value: object) -> None:
        """Makes the handler's value the message's result."""
        if value is not None and self._is_handler_of_job(index):
            (self._blocking_delivery or self.delivery).set_result(value)

    async def _interruptibly(self, work: Awaitable[Result]) -> Result:
        """Awaits the handler's work, which gets CancelledError if the message is or has been cancelled."""
        delivery = self.delivery
        task = delivery._handler_task = asyncio.current_task()
        if task is not None and delivery.is_cancelled:
            task.cancel()
        try:
            return await work
        finally:
            delivery._handler_task = None

    async def _finish_calls(self) -> None:
        self._late_errors = []
        for call in self._calls:
            if inspect.getcoroutinestate(call) == inspect.CORO_CREATED:
                # A task that was just created for it starts now.
                await asyncio.sleep(0)
            # An ack must not replace an `ack_and_publish` or a `next` that was not awaited.
            if inspect.getcoroutinestate(call) == inspect.CORO_CREATED:
                await call
        await self._until_idle()
        for error in self._late_errors:
            raise error

    async def _call(self, index: int) -> None:
        """Runs a step from the event loop, and waits for the work that it returns."""
        function, is_coroutine = self._steps[index]
        if is_coroutine:
            try:
                if self._is_handler_of_job(index):
                    self.delivery.raise_if_cancelled()
                    result = await self._interruptibly(function(self.delivery))
                else:
                    result = await function(self.delivery, *self._next_argument(index))
            except BaseException as error:
                self._end_if_forked(error)
                raise
            self._end_if_forked(None)
        else:
            result, raised = await self._start_in_thread(index)
            if raised is not None:
                raise raised
        if result is not None:
            await self._finish(index, result)

    def _start_in_thread(self, index: int) -> asyncio.Future[tuple[Any, BaseException | None]]:
        outcome = self._threads.bridge.loop.create_future()

        def on_done(result: Any, error: BaseException | None) -> None:
            if not outcome.cancelled():
                outcome.set_result((result, error))
            elif inspect.iscoroutine(result):
                result.close()
            self._leave()

        self._threads.start(partial(self._call_here, index), on_done)
        self._running += 1
        return outcome

    def _call_here(self, index: int) -> Any:
        """Calls a blocking step in the current thread."""
        if self._blocking_delivery is None:
            self._blocking_delivery = _HandlerDelivery(self.delivery, self._threads.bridge, self._calls)
        try:
            if index + 1 == len(self._steps):
                self.delivery.raise_if_cancelled()
            result = self._steps[index].function(self._blocking_delivery, *self._next_argument(index))
        except BaseException as error:
            self._end_if_forked(error)
            raise
        self._end_if_forked(None)
        return result

    def _end_if_forked(self, error: BaseException | None) -> None:
        # The garbage collector of a child also ends up here, with GeneratorExit.
        if self._has_forked and not isinstance(error, GeneratorExit):
            _exit.end_forked_child(error)

    def _next_argument(self, index: int) -> tuple[Callable[[], Any], ...]:
        return (partial(self._next, index + 1),) if index + 1 < len(self._steps) else ()

    def _next(self, index: int) -> Any:
        """A middleware's `next`. It blocks in a thread, and returns a coroutine on the event loop."""
        bridge, result = self._threads.bridge, None
        if bridge.is_on_loop:
            self._calls.append(call := self._call_next(index))
            return call
        if self._steps[index].is_async:
            work = self._call(index)
        elif may_hold_work(result := self._call_here(index)):
            work = self._finish(index, result)
        else:
            return self._keep(index, result)
        if (error := bridge.run(self._finish_on_loop(work, result))) is not None:
            raise error

    async def _finish_on_loop(self, work: Coroutine[Any, Any, None], result: Any) -> BaseException | None:
        """Runs `work` for a thread that waits. `result` is what a blocking step has returned, if any."""
        if self.delivery.is_lost:
            work.close()
            if inspect.iscoroutine(result):
                result.close()
            return asyncio.CancelledError()
        return await self._capture(work)

    async def _call_next(self, index: int) -> None:
        self._running += 1
        try:
            await self._call(index)
        except BaseException as error:
            if self._late_errors is None or isinstance(error, GeneratorExit):
                raise
            self._late_errors.append(error)
        finally:
            self._leave()

    def _leave(self) -> None:
        self._running -= 1
        if not self._running and self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    async def _until_idle(self) -> None:
        while self._running:
            self._idle = self._threads.bridge.loop.create_future()
            await self._idle


_current: ContextVar[Handling | None] = ContextVar("bbq_handling", default=None)


def _after_fork_in_child() -> None:
    """Marks only the handler that forked. Under gevent, the others go on in the child too."""
    if (handling := _current.get()) is not None:
        handling._has_forked = True


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)


class _HandlerDelivery(Delivery):
    """The delivery of a step that starts in a thread.

    Such a step may return a coroutine, as `lambda job: send(job)` does. The coroutine runs on the event loop,
    where blocking would deadlock, so there the methods return awaitables instead, and add them to `calls`.
    """

    __slots__ = ("_calls",)

    def __init__(self, delivery: AsyncDelivery, bridge: Bridge, calls: list[Call]) -> None:
        super().__init__(delivery, bridge)
        self._calls = calls

    def _run(self, call: Coroutine[Any, Any, Result]) -> Any:
        if not self._bridge.is_on_loop:
            return super()._run(call)
        self._calls.append(call)
        return call
