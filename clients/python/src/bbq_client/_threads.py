"""Bridges between blocking code and an event loop.

`Bridge` calls into a loop from another thread, `LoopThread` runs the loop of a blocking client, and
`HandlerThreads` calls blocking handlers from a loop.

Invariant: a call into a loop that has stopped, or that belongs to a parent process, raises Closed. It never
hangs.
"""

from __future__ import annotations

import asyncio
import contextvars
import select
import selectors
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from queue import Empty
from typing import Any, TypeVar

from . import _native, _process
from ._native import Hub, SimpleQueue, Waiter
from .errors import Closed, LoopStopped, fatal_error

Result = TypeVar("Result")
# Takes the result of a function and the exception that it raised; one of them is None.
OnDone = Callable[[Any, BaseException | None], object]

# Seconds that the remaining tasks of a stopping loop get to clean up.
CANCEL_TIMEOUT = 1.0
# The most seconds for which a `LoopThread` yields to the threads that it has woken.
YIELD_TIMEOUT = 0.002


class Bridge:
    """Lets other threads and greenlets call into an event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop, self.process = loop, _process.current()
        self._is_stopped = False
        # The exception that has ended the loop, if any.
        self._crash: Exception | None = None
        self._waiters: set[Waiter[Any]] = set()
        self._calls: deque[tuple[contextvars.Context, Callable[..., object], tuple[object, ...]]] = deque()
        # Whether `_run_calls` is going to run.
        self._is_scheduled = False

    @property
    def is_on_loop(self) -> bool:
        """Whether the caller runs on the loop, and so must not wait for it."""
        return _native.running_loop() is self.loop and not self.process.is_inherited

    def call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        """Calls `function` on the loop, in order. The loop is woken once for many calls."""
        if self.process.is_inherited:
            raise inherited_error()
        if not self._is_stopped and not self.loop.is_closed():
            self._calls.append((contextvars.copy_context(), function, arguments))
            try:
                return self._schedule()
            except RuntimeError:
                pass
        raise LoopStopped("the client is closed", unprocessed=True)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            try:
                self._is_scheduled = True
                self.loop.call_soon_threadsafe(self._run_calls)
            except BaseException:
                # Also after a KeyboardInterrupt, or no later call would run.
                self._is_scheduled = False
                raise

    def _run_calls(self) -> None:
        # Reset first, so that a call that is appended from now on schedules another run.
        self._is_scheduled = False
        try:
            for _ in range(len(self._calls)):
                context, function, arguments = self._calls.popleft()
                context.run(function, *arguments)
        except BaseException:
            self._schedule()
            raise

    def wake(self, notify: Callable[[], object]) -> None:
        """On the loop: calls `notify`, which wakes another thread. That thread calls `on_woken`."""
        notify()

    def on_woken(self) -> None:
        """See `wake`."""

    def start(
        self, coroutine: Coroutine[Any, Any, Result], on_done: Callable[[asyncio.Task[Result]], object]
    ) -> None:
        """Starts a task on the loop."""
        try:
            self.call_soon(lambda: self.loop.create_task(coroutine).add_done_callback(on_done))
        except Closed:
            coroutine.close()
            raise

    def run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Runs a coroutine on the loop and waits for it. An interrupt cancels the coroutine."""
        return self.wait(partial(self.loop.create_task, coroutine), coroutine.close)

    def wait(
        self, begin: Callable[[], asyncio.Future[Result]], on_refusal: Callable[[], object] = lambda: None
    ) -> Result:
        """Calls `begin` on the loop, and waits for the future that it returns. An interrupt cancels that.

        If the loop cannot take the call, `on_refusal` is called instead. This is cheaper than
        `run_coroutine_threadsafe`, which needs a task and chains two futures.
        """
        if self.is_on_loop:
            on_refusal()
            raise RuntimeError(
                "this call would block the client's event loop; use another thread, or AsyncClient"
            )
        waiter: Waiter[asyncio.Future[Result] | None] = Waiter()
        future: asyncio.Future[Result]

        def start() -> None:
            nonlocal future
            try:
                future = begin()
            except Exception as error:
                future = self.loop.create_future()
                future.set_exception(error)
            future.add_done_callback(lambda done: self.wake(partial(waiter.wake, done)))

        self._waiters.add(waiter)
        try:
            try:
                self.call_soon(start)
            except Closed:
                on_refusal()
                raise
            try:
                done = waiter.wait()
            except BaseException:
                with suppress(Closed):
                    self.call_soon(lambda: future.cancel())
                raise
        finally:
            self._waiters.discard(waiter)
            self.on_woken()
        if done is None and self._crash is not None:
            raise fatal_error("the client's event loop", self._crash)
        if done is None or done.cancelled():
            raise LoopStopped("the client was closed")
        return done.result()


def inherited_error() -> Closed:
    return Closed("this belongs to the parent process; after a fork, only clients and publishers can be used")


class _NativeSelector(selectors.SelectSelector):
    """Uses the unpatched `poll`, which unlike epoll has no kernel state that a forked child would share."""

    def __init__(self) -> None:
        super().__init__()
        self._new_poll = _native.original("select", "poll")

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        poll, keys = self._new_poll(), {key.fd: key for key in self.get_map().values()}
        for descriptor, key in keys.items():
            reads, writes = key.events & selectors.EVENT_READ, key.events & selectors.EVENT_WRITE
            poll.register(descriptor, (reads and select.POLLIN) | (writes and select.POLLOUT))
        ready = []
        for descriptor, flags in poll.poll(None if timeout is None else max(timeout, 0) * 1000):
            # An error or a hang-up counts as both.
            reads = selectors.EVENT_READ if flags & ~select.POLLOUT else 0
            writes = selectors.EVENT_WRITE if flags & ~select.POLLIN else 0
            ready.append((keys[descriptor], (reads | writes) & keys[descriptor].events))
        return ready


class NativeLoop(asyncio.SelectorEventLoop):
    """An event loop that does not depend on gevent's hub, which never runs in the client's threads."""

    def __init__(self) -> None:
        super().__init__(_NativeSelector() if hasattr(select, "poll") else selectors.SelectSelector())

    async def getaddrinfo(self, host: Any, port: Any, **options: int) -> Any:
        resolve = _native.original("socket", "getaddrinfo")
        return await self.run_in_executor(None, partial(resolve, host, port, **options))

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        if executor is None and _native.is_patched():
            return in_thread(self, partial(func, *args))
        return super().run_in_executor(executor, func, *args)


def in_thread(loop: asyncio.AbstractEventLoop, function: Callable[[], Result]) -> asyncio.Future[Result]:
    """Calls `function` in a new thread. Also works under gevent, and while the interpreter exits."""
    future: asyncio.Future[Result] = loop.create_future()

    def on_done(result: Any, error: BaseException | None) -> None:
        if future.done():
            return
        if error is None:
            future.set_result(result)
        else:
            # A future refuses StopIteration.
            future.set_exception(RuntimeError(repr(error)) if isinstance(error, StopIteration) else error)

    call = partial(_call, Bridge(loop), function, on_done)
    try:
        _native.start_thread(call)
    except RuntimeError:
        # Python starts no threads while it exits.
        call()
    return future


def _call(bridge: Bridge, function: Callable[[], object], on_done: OnDone) -> None:
    """Calls `function` here, and then `on_done` on the loop."""
    if bridge.process.is_inherited:
        # A child inherits the greenlets that have not started yet.
        return
    result, error = None, None
    try:
        result = function()
    except BaseException as raised:
        error = raised
    with suppress(Closed):
        bridge.call_soon(on_done, result, error)


class LoopThread(Bridge):
    """An event loop in a daemon thread.

    It wakes other threads together, and then yields until they have run. Otherwise it would take the GIL back
    after the first few: their next publishes would be split over calls, and each job would cost several
    context switches.
    """

    def __init__(self) -> None:
        super().__init__(NativeLoop())
        self._stopping: asyncio.Task[None] | None = None
        self._notifications: list[Callable[[], object]] = []
        # One item for each woken thread that has not run yet. Unlike a counter, a list is thread-safe.
        self._waking: list[object] = []
        self._all_woken: SimpleQueue[None] = SimpleQueue()
        _native.start_thread(self._serve)

    def wake(self, notify: Callable[[], object]) -> None:
        if not self._notifications:
            self.loop.call_soon(self._wake_and_yield)
        self._notifications.append(notify)

    def on_woken(self) -> None:
        with suppress(IndexError):
            self._waking.pop()
            if not self._waking:
                self._all_woken.put(None)

    def _wake_and_yield(self) -> None:
        notifications, self._notifications = self._notifications, []
        self._waking, self._all_woken = list(notifications), SimpleQueue()
        # The threads need not wake the loop for their calls.
        self._is_scheduled = True
        try:
            for notify in notifications:
                notify()
            with suppress(Empty):
                self._all_woken.get(timeout=YIELD_TIMEOUT)
        finally:
            self._run_calls()

    def _serve(self) -> None:
        # Async handlers run here, and must not be able to end the loop.
        while self._stopping is None or not self._stopping.done():
            try:
                self.loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                message = "a task on the event loop of a BBQ client has raised; the loop goes on"
                self.loop.call_exception_handler({"message": message, "exception": error})
            except Exception as error:
                self._crash = error
                break
        self._is_stopped = True
        for notify in self._notifications:
            notify()
        with self.process.lock:
            self.loop.close()
        for waiter in list(self._waiters):
            waiter.wake(None)

    def stop(self, timeout: float | None = None) -> None:
        """Cancels all tasks, and waits up to `timeout` seconds for the loop to end."""
        waiter: Waiter[None] = Waiter()
        self._waiters.add(waiter)
        with suppress(Closed, Empty):
            self.call_soon(self.stop_soon)
            waiter.wait(timeout)

    def stop_soon(self) -> None:
        """Like `stop`, on the loop and without waiting."""
        if self._stopping is None:
            self._stopping = self.loop.create_task(_cancel_all())
            self._stopping.add_done_callback(lambda task: self.loop.stop())


def shared_loop(owner: str) -> LoopThread:
    """The loop of `owner` in this process, started on first use. It stops when the process exits."""
    threads: dict[str, LoopThread] = _process.current().threads
    if (thread := threads.get(owner)) is None:
        started = LoopThread()
        if (thread := threads.setdefault(owner, started)) is not started:
            started.stop()
    return thread


async def _cancel_all() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=CANCEL_TIMEOUT)


class HandlerThreads:
    """Runs blocking handlers: in greenlets of `hub` if there is one, else in a pool of threads.

    The threads are daemons, so a hung handler cannot block exit.
    """

    def __init__(self, bridge: Bridge, hub: Hub | None) -> None:
        self.bridge, self._hub = bridge, hub
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._started = self._idle = 0

    def start(self, function: Callable[[], object], on_done: OnDone) -> None:
        """Calls `function` with the context variables of this task, and then `on_done` on the loop."""
        function = partial(contextvars.copy_context().run, function)
        if self._hub is not None:
            return self._hub.spawn(_call, self.bridge, function, on_done)
        if self._idle:
            self._idle -= 1
        else:
            self._add_thread()
        job = partial(_call, self.bridge, function, partial(self._on_done, on_done))
        self.bridge.wake(partial(self._jobs.put, job))

    def _add_thread(self) -> None:
        if _native.is_patched():
            _native.start_thread(self._serve)
        else:
            threading.Thread(target=self._serve, name=f"bbq-handler-{self._started + 1}", daemon=True).start()
        self._started += 1

    def stop(self) -> None:
        """Lets each thread exit after its current job."""
        for _ in range(self._started):
            self._jobs.put(None)

    def _serve(self) -> None:
        while job := self._jobs.get():
            self.bridge.on_woken()
            job()

    def _on_done(self, on_done: OnDone, result: Any, error: BaseException | None) -> None:
        self._idle += 1
        on_done(result, error)
