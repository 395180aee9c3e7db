"""Does for a task what Django does around a request. Nothing here imports Django unless the application has.

Invariant: a task or a hook starts with database connections that have just answered, or with none.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import Any, TypeVar

from .. import _native
from .._threads import in_thread, shared_loop

Result = TypeVar("Result")

# The event loop that awaits this thread in `run_blocking`.
_caller_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("bbq_caller_loop", default=None)


def set_up() -> None:
    """If DJANGO_SETTINGS_MODULE is set, loads the apps and imports the `tasks` module of each."""
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        import django
        from django.apps import apps
        from django.utils.module_loading import autodiscover_modules

        if not apps.ready:
            django.setup()
        autodiscover_modules("tasks")


def _is_in_use() -> bool:
    """An import is not enough: Sentry's SDK, for one, imports Django wherever it is installed."""
    if "django.db" not in sys.modules:
        return False
    # Another thread may be in the middle of the import.
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and bool(settings.configured)


def with_fresh_connections(function: Callable[..., Result], *arguments: Any) -> Result:
    if not _is_in_use():
        return function(*arguments)
    close_stale_connections()
    try:
        return function(*arguments)
    finally:
        with suppress(Exception):
            sys.modules["django.db"].close_old_connections()


async def run_blocking(function: Callable[[], object]) -> None:
    """Calls `function` in another thread. Its calls of `run_coroutine` come back to the running loop."""
    if _is_in_use():
        # That thread has the transaction of a test, and `async_to_sync` finds this loop by itself.
        await sys.modules["asgiref.sync"].sync_to_async(function)()
        return
    loop, context = asyncio.get_running_loop(), copy_context()
    context.run(_caller_loop.set, loop)
    await in_thread(loop, lambda: context.run(function))


def run_coroutine(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Runs a task's coroutine: under Django on a loop of its own, as Django does, and else on a shared one.

    With `async_to_sync`, its queries run in this thread. They then use the connections that
    `with_fresh_connections` has checked, or those of a test's transaction.
    """
    if (loop := _caller_loop.get()) is not None and not _native.running_loop():
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result()
    # `async_to_sync` refuses a thread with a running loop, and its locks are not native under gevent.
    if not _is_in_use() or _native.running_loop() or _native.is_patched():
        return shared_loop(__name__).run(coroutine)

    async def wait() -> Result:
        return await coroutine

    result: Result = sys.modules["asgiref.sync"].async_to_sync(wait)()
    return result


def close_stale_connections() -> None:
    """Closes this thread's connections that are too old or broken. Django reopens them on their next use."""
    db = sys.modules["django.db"]
    # An error here is the task's to meet if it uses the database.
    with suppress(Exception):
        # With DEBUG, each connection keeps its queries.
        db.reset_queries()
        db.close_old_connections()
        # Without CONN_HEALTH_CHECKS, Django learns of a database's restart only when a query fails.
        for connection in db.connections.all(initialized_only=True):
            if connection.connection is not None and not connection.is_usable():
                connection.close()
