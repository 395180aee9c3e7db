"""Checks of handlers and their results, so that a worker never acks work that has not finished.

A result is searched through built-in containers. Awaitables and futures are awaited, and their values are
searched in turn. Work that cannot be awaited is an error. Any other object, such as a database cursor, a file
or an HTTP response, is data and is not looked into.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from collections.abc import Iterable, MappingView
from concurrent.futures import Future
from contextlib import _GeneratorContextManagerBase, asynccontextmanager, contextmanager
from functools import partial
from itertools import chain
from threading import Thread
from types import SimpleNamespace
from typing import Any

# A result counts as data if this many nested values hold no work. Its top level is always searched in full.
NESTED_VALUES_MAX = 10_000

_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_COLLECTIONS = (list, tuple, set, frozenset, deque, MappingView)
# All functions that one of these decorators returns share their code object.
_DECORATORS: list[Any] = [contextmanager, asynccontextmanager]
_CONTEXT_MANAGER_CODE = [decorator(lambda: None).__code__ for decorator in _DECORATORS]


def check_handler(handler: object) -> None:
    """Raises TypeError if calling `handler` would not run it."""
    if not callable(handler):
        raise TypeError(f"the handler is not callable: {handler!r}; pass the function without calling it")
    if (
        inspect.isgeneratorfunction(handler)
        or inspect.isasyncgenfunction(handler)
        or getattr(handler, "__code__", None) in _CONTEXT_MANAGER_CODE
    ):
        raise TypeError("the handler is a generator function, so a call would not run it; remove `yield`")


def is_async(handler: Any) -> bool:
    call = getattr(handler, "__call__", None)  # noqa: B004
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(call)


async def finish(result: object) -> None:
    """Waits for the work in a handler's result. Raises TypeError if some of it cannot be awaited."""
    # Holds the objects too, so that their ids are not reused.
    seen: dict[int, object] = {}
    results = [result]
    while results:
        work = [item for value in results for item in _find_work(value, seen)]
        kinds = [_unfinished_kind(item) for item in work if not _is_pending(item)]
        pending = [_on_this_loop(item) for item in work if _is_pending(item)]
        # `gather` would move a single coroutine to another task.
        results = await asyncio.gather(*pending) if len(pending) > 1 else [await item for item in pending]
        if kinds:
            raise TypeError(f"the handler returned {kinds[0]}, which has not run to its end; finish it first")


def _find_work(result: object, seen: dict[int, object]) -> list[object]:
    """Searches breadth first, skipping and extending `seen`."""
    work: list[object] = []
    values = deque([result])
    budget = NESTED_VALUES_MAX
    while values:
        value = values.popleft()
        if type(value) in _SCALARS or id(value) in seen:
            continue
        if (items := _items(value)) is None:
            if _is_pending(value) or _unfinished_kind(value):
                seen[id(value)] = value
                work.append(value)
        elif budget > 0 or work:
            seen[id(value)] = value
            before = len(values)
            values.extend(items)
            if value is not result:
                budget -= len(values) - before
    return work


def _items(value: object) -> Iterable[object] | None:
    """The contents of a built-in container; None for any other value."""
    if isinstance(value, dict):
        return chain(value, value.values())
    if isinstance(value, SimpleNamespace):
        return vars(value).values()
    return value if isinstance(value, _COLLECTIONS) and isinstance(value, Iterable) else None


def _is_pending(value: object) -> bool:
    return inspect.isawaitable(value) or isinstance(value, Future)


def _on_this_loop(pending: Any) -> Any:
    """Adapts a future of a thread pool or of another event loop, so that the running loop can await it."""
    if asyncio.isfuture(pending) and pending.get_loop() is not asyncio.get_running_loop():
        pending = asyncio.run_coroutine_threadsafe(asyncio.wait_for(pending, None), pending.get_loop())
    return asyncio.wrap_future(pending) if isinstance(pending, Future) else pending


def _unfinished_kind(value: object) -> str | None:
    """Describes unfinished work that cannot be awaited; None for any other value."""
    if inspect.isgenerator(value):
        return "a generator"
    if inspect.isasyncgen(value):
        return "an async generator"
    if isinstance(value, map | filter):
        return "a lazy iterator"
    if isinstance(value, _GeneratorContextManagerBase):
        return "a context manager"
    if isinstance(value, Thread) and (value.ident is None or value.is_alive()):
        return "a thread"
    if inspect.isroutine(value) or isinstance(value, partial) or is_async(value):
        return "a function"
    return None
