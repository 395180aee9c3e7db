"""Groups items into batches, so that many items share one call.

A batch is sent as soon as a call is allowed, and the next one fills meanwhile. Only items that ask for it
linger, and only until an item arrives that does not.

Invariant: items enter calls in the order of `put`.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from .errors import LoopStopped

Item = TypeVar("Item")
Result = TypeVar("Result")


class Batcher(Generic[Item, Result]):
    """Passes batches to `call`, which returns one result or exception per item.

    A batch has at least one item, and at most `items_max` items and `bytes_max` bytes (0: no limit).
    At most `calls_max` calls run at once, and one that overlaps others starts at least `overlap_after`
    seconds after the latest. `on_idle` is called when no items remain. A batcher that has an `on_idle` also
    skips items whose future is already done, because their caller has stopped waiting.
    """

    def __init__(
        self,
        call: Callable[[list[Item]], Awaitable[Sequence[Result | BaseException]]],
        *,
        items_max: int,
        bytes_max: int = 0,
        calls_max: int = 1,
        overlap_after: float = 0,
        on_idle: Callable[[], object] | None = None,
    ) -> None:
        self._call, self._on_idle = call, on_idle
        self._loop = asyncio.get_running_loop()
        self._items_max, self._bytes_max, self._calls_max = items_max, bytes_max, calls_max
        self._waiting: deque[tuple[Item, int, asyncio.Future[Result]]] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._overlap_after, self._overlap_at = overlap_after, 0.0
        # When the most urgent waiting item has lingered long enough.
        self._due_at = math.inf
        self._timer: asyncio.TimerHandle | None = None
        # Whether a task has been created, and has not yet taken its batch.
        self._is_starting = False
        # Items are numbered in order. These count the items that were put and that have left `_waiting`.
        self._enqueued = self._dequeued = 0
        # The futures of each running call, by the number of its first item.
        self._in_flight: dict[int, list[asyncio.Future[Result]]] = {}
        # Set and replaced whenever a call completes.
        self._completed = asyncio.Event()

    def put(self, item: Item, size: int = 0, linger: float = 0) -> asyncio.Future[Result]:
        """Enqueues an item, which may wait `linger` seconds for others. The future need not be awaited."""
        future: asyncio.Future[Result] = self._loop.create_future()
        self._waiting.append((item, size, future))
        self._enqueued += 1
        if (due_at := self._loop.time() + linger if linger else 0.0) < self._due_at:
            self._due_at = due_at
            self._start_if_allowed()
        return future

    def expedite(self) -> None:
        """Lets the next call start without waiting for `overlap_after`."""
        self._overlap_at = 0.0
        self._start_if_allowed()

    def _start_if_allowed(self) -> None:
        if not self._waiting or self._is_starting or len(self._tasks) >= self._calls_max:
            return
        at = max(self._due_at, self._overlap_at) if self._tasks else self._due_at
        if at <= self._loop.time():
            self._is_starting = True
            self._tasks.add(task := self._loop.create_task(self._run()))
            task.add_done_callback(self._on_done)
        elif self._timer is None or at < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._start_if_allowed()

    async def flushed(self) -> None:
        """Waits until every item that was put before this call has its result."""
        last = self._enqueued
        if self._waiting:
            self._due_at = 0.0
            self._start_if_allowed()
        while min(self._in_flight, default=self._dequeued) < last:
            await self._completed.wait()

    async def _run(self) -> None:
        self._is_starting = False
        while self._waiting and self._due_at <= self._loop.time():
            first = self._dequeued
            items, futures = self._next_batch()
            self._in_flight[first] = futures
            self._overlap_at = self._loop.time() + self._overlap_after
            self._start_if_allowed()
            try:
                results = await self._call(items) if items else []
            except Exception as error:
                results = [error] * len(items)
            self._resolve(first, futures, results)
        self._remove(asyncio.current_task())

    def _on_done(self, task: asyncio.Task[None]) -> None:
        """Fails all items after a cancellation, which may come before the task has started."""
        if task.cancelled():
            self._is_starting = False
            futures = [future for batch in self._in_flight.values() for future in batch]
            futures += [future for _, _, future in self._waiting]
            self._waiting.clear()
            self._due_at = math.inf
            self._dequeued = self._enqueued
            self._in_flight.clear()
            self._resolve(0, futures, [LoopStopped("the event loop stopped during the call")] * len(futures))
            self._remove(task)

    def _remove(self, task: asyncio.Task[None] | None) -> None:
        self._tasks.discard(task)
        if self._waiting:
            self._start_if_allowed()
        elif self._on_idle and not self._tasks:
            self._on_idle()

    def _next_batch(self) -> tuple[list[Item], list[asyncio.Future[Result]]]:
        items: list[Item] = []
        futures: list[asyncio.Future[Result]] = []
        total, waiting = 0, self._waiting
        while waiting and len(items) < self._items_max:
            item, size, future = waiting[0]
            total += size
            if items and total > self._bytes_max > 0:
                break
            waiting.popleft()
            self._dequeued += 1
            if self._on_idle is None or not future.done():
                items.append(item)
                futures.append(future)
        if not waiting:
            self._due_at = math.inf
        return items, futures

    def _resolve(
        self, first: int, futures: list[asyncio.Future[Result]], results: Sequence[Result | BaseException]
    ) -> None:
        for future, result in zip(futures, results, strict=True):
            if future.done():
                continue
            if isinstance(result, BaseException):
                future.set_exception(result)
                # Suppresses asyncio's warning: the failure also shows in `flush` or as a redelivery.
                future.exception()
            else:
                future.set_result(result)
        self._in_flight.pop(first, None)
        completed, self._completed = self._completed, asyncio.Event()
        completed.set()
