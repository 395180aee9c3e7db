"""Checks of handlers and their results, so that a worker never acks work that has not finished.

A result is searched through built-in containers. Awaitables and futures are awaited, and their values are
searched in turn. Work that cannot be awaited is an error. Any other object, such as a database cursor, a file
or an HTTP response, is data and is not looked into.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections import deque
from collections.abc import Iterable, MappingView
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import chain
from multiprocessing.process import BaseProcess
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
# The classes of what those functions return.
_CONTEXT_MANAGERS = tuple(type(decorator(lambda: None)()) for decorator in _DECORATORS)


def check_handler(handler: object, name: str) -> None:
    """Raises TypeError if calling `handler` would not run it. The error calls it `name`."""
    if not callable(handler):
        raise TypeError(f"{name} is not callable: {handler!r}; pass the function without calling it")
    if (
        inspect.isgeneratorfunction(handler)
        or inspect.isasyncgenfunction(handler)
        or getattr(handler, "__code__", None) in _CONTEXT_MANAGER_CODE
    ):
        raise TypeError(f"{name} is a generator function, so a call would not run it; remove `yield`")


def is_async(handler: Any) -> bool:
    call = getattr(handler, "__call__", None)  # noqa: B004
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(call)


def may_hold_work(result: object) -> bool:
    """Whether `finish` has anything to do. It is cheap, and may be wrong only by saying yes."""
    if type(result) in _SCALARS:
        return False
    return isinstance(result, BaseException) or bool(_find_work(result, {}))


async def finish(result: object) -> object:
    """Waits for all the work in a handler's result, and then raises the first error of that work.

    Raises TypeError if some of it cannot be awaited. A result that is an exception is raised. Returns the
    result or, if that is an awaitable or a future, its value.
    """
    if isinstance(result, BaseException):
        raise result
    # Holds the objects too, so that their ids are not reused.
    seen: dict[int, object] = {}
    results = [result]
    errors: list[BaseException] = []
    while results:
        work = [item for value in results for item in _find_work(value, seen)]
        kinds = [_unfinished_kind(item) for item in work if not _is_pending(item)]
        pending = [item for item in work if _is_pending(item)]
        if len(pending) == 1 and not errors:
            # `gather` would move a single coroutine to another task.
            results = [await _on_this_loop(pending[0])]
        else:
            results = await asyncio.gather(*(_collect_error(item, errors) for item in pending))
        result = next((value for item, value in zip(pending, results, strict=True) if item is result), result)
        if kinds:
            text = f"the handler returned {kinds[0]}, which has not run to its end; finish it first"
            errors.append(TypeError(text))
    for error in errors:
        raise error
    return result


async def _collect_error(pending: object, errors: list[BaseException]) -> object:
    """Raised in a task of its own, SystemExit would end the event loop."""
    try:
        return await _on_this_loop(pending)
    except BaseException as error:
        errors.append(error)
        return None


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
    return _result_of(pending) if isinstance(pending, Future) else pending


async def _result_of(future: Future[object]) -> object:
    """`asyncio.wrap_future` would wait forever for one that fails with StopIteration."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    future.add_done_callback(lambda _: loop.is_closed() or loop.call_soon_threadsafe(done.set))
    try:
        await done.wait()
    finally:
        future.cancel()
    if future.cancelled():
        raise asyncio.CancelledError("the future that the handler returned was cancelled")
    if (error := future.exception()) is not None:
        raise error
    return future.result()


def _unfinished_kind(value: Any) -> str | None:
    """Describes unfinished work that cannot be awaited; None for any other value."""
    if inspect.isgenerator(value):
        return "a generator"
    if inspect.isasyncgen(value):
        return "an async generator"
    if isinstance(value, map | filter):
        return "a lazy iterator"
    if isinstance(value, _CONTEXT_MANAGERS):
        return "a context manager"
    if isinstance(value, Thread) and (value.ident is None or value.is_alive()):
        return "a thread"
    if _is_instance(value, "subprocess", "Popen") and value.poll() is None:
        return "a process"
    if isinstance(value, BaseProcess) and (value.pid is None or value.is_alive()):
        return "a process"
    if _is_instance(value, "multiprocessing.pool", "ApplyResult") and not value.ready():
        return "the result of a process pool"
    if _is_instance(value, "greenlet", "greenlet") and not value.dead:
        return "a greenlet"
    if inspect.isroutine(value) or isinstance(value, partial) or is_async(value):
        return "a function"
    return None


def _is_instance(value: object, module: str, name: str) -> bool:
    """For a class that may not be imported, or that gevent may replace."""
    kind = getattr(sys.modules.get(module), name, None)
    return isinstance(kind, type) and isinstance(value, kind)
