"""Threads and waits that work with and without gevent's monkey-patching, whenever it is applied.

The client's own threads are always operating system threads, and use only unpatched primitives. So leases
are extended while greenlets compute, and a forked child inherits none of that work. A caller that waits for
such a thread yields to other greenlets. This module never imports gevent.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar

Value = TypeVar("Value")


def original(module: str, name: str) -> Any:
    """An attribute of a standard module, as it is without monkey-patching."""
    get_original = getattr(sys.modules.get("gevent.monkey"), "get_original", None)
    return get_original(module, name) if get_original else getattr(import_module(module), name)


if TYPE_CHECKING:
    from queue import SimpleQueue as SimpleQueue
else:
    SimpleQueue = original("queue", "SimpleQueue")
new_lock = original("_thread", "allocate_lock")
thread_id: Callable[[], int] = original("_thread", "get_ident")
# The ids of the threads that `start_thread` started. No gevent hub runs in them.
own_threads: set[int] = set()


def start_thread(function: Callable[[], object]) -> None:
    """Starts a daemon thread. It is not a `threading.Thread`, whose bookkeeping breaks if patched later."""

    def run() -> None:
        own_threads.add(thread_id())
        try:
            function()
        finally:
            own_threads.discard(thread_id())

    original("_thread", "start_new_thread")(run, ())


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def is_patched() -> bool:
    """Whether gevent has monkey-patched this process."""
    return bool(getattr(sys.modules.get("gevent.monkey"), "saved", None))


class Hub:
    """The gevent hub of the thread that creates this object."""

    # That of the main thread, once that thread has used a client.
    main: ClassVar[Hub | None] = None

    def __init__(self) -> None:
        self._gevent: Any = sys.modules["gevent"]
        hub = self._gevent.get_hub()
        self._loop = hub.loop
        if hub.main_hub:
            Hub.main = self

    @staticmethod
    def current() -> Hub | None:
        """The caller's hub; None if the caller is a plain thread."""
        return Hub() if is_patched() and thread_id() not in own_threads else None

    def spawn(self, function: Callable[..., object], *arguments: object) -> None:
        """Calls `function` in a new greenlet. Thread-safe. Greenlets start in the order of these calls."""
        self._loop.run_callback_threadsafe(self._gevent.spawn_raw, function, *arguments)

    def keep_alive(self) -> Callable[[], None]:
        """Until the result is called, the hub waits for other threads instead of raising LoopExit."""
        watcher = self._loop.async_()
        watcher.start(lambda: None)

        def release() -> None:
            watcher.stop()
            watcher.close()

        return release


def relay(function: Callable[[Value], object]) -> Callable[[Value], object]:
    """Wraps a callback that another thread calls exactly once. Under gevent, it runs in the caller's hub."""
    if (hub := Hub.current()) is None:
        return function
    release = hub.keep_alive()

    def run(value: Value) -> None:
        release()
        function(value)

    return partial(hub.spawn, run)


class Waiter(Generic[Value]):
    """Lets the thread or greenlet that creates it wait for a value, which any thread may pass to `wake`."""

    def __init__(self) -> None:
        self._hub = hub = Hub.current()
        self._values: SimpleQueue[Value] = import_module("gevent.queue").Queue() if hub else SimpleQueue()

    def wake(self, value: Value) -> None:
        if self._hub is None:
            self._values.put(value)
        else:
            self._hub.spawn(self._values.put, value)

    def wait(self, timeout: float | None = None) -> Value:
        """Raises `queue.Empty` after `timeout` seconds."""
        if self._hub is None:
            return self._values.get(timeout=timeout)
        release = self._hub.keep_alive()
        try:
            return self._values.get(timeout=timeout)
        finally:
            release()
