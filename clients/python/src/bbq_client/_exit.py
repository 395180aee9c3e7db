"""Flushes the clients that are still open when the process exits.

Invariant: at a normal exit, each message that a publisher accepted and each pending ack is either confirmed
within FLUSH_TIMEOUT, or counted in a line on standard error.
"""

from __future__ import annotations

import atexit
import multiprocessing
import multiprocessing.util
import os
import sys
import time
import traceback
from contextlib import suppress
from queue import Empty
from typing import NoReturn

from . import _process
from ._background import has_foreign_tasks
from ._native import Waiter
from ._threads import Bridge
from .errors import Closed

# Seconds that an exit, or the end of an event loop, waits for confirmations.
FLUSH_TIMEOUT = 10.0
# Further seconds for closing subscriptions and connections.
CLOSE_TIMEOUT = 1.0


def flush(cause: BaseException | None = None) -> None:
    """Flushes and closes all clients of this process. `cause` is the exception that ends it, if any."""
    process, end = _process.current(), time.monotonic() + FLUSH_TIMEOUT + CLOSE_TIMEOUT
    states = list(process.states.values())
    stopped = [state for state in states if not state.loop.is_running()]
    finished: Waiter[object] = Waiter()
    started = 0
    try:
        for state in states:
            if state not in stopped:
                with suppress(Closed):
                    Bridge(state.loop).start(state.finish(cause), finished.wake)
                    started += 1
        for state in stopped:
            # The application's own tasks must not go on at this point.
            if not state.loop.is_closed() and not has_foreign_tasks(state.loop):
                state.loop.run_until_complete(state.finish(cause))
        with suppress(Empty):
            for _ in range(started):
                finished.wait(max(end - time.monotonic(), 0))
    finally:
        for state in states:
            state.report_backlog()
    # A daemon thread must not be running Python code while the interpreter shuts down.
    for thread in list(process.threads.values()):
        thread.stop(max(end - time.monotonic(), CLOSE_TIMEOUT))


def end_forked_child(error: BaseException | None) -> NoReturn:
    """Ends a child that a handler forked, when that handler ends. The worker exists only in the parent."""
    code: object = 0 if error is None else 1
    try:
        if isinstance(error, SystemExit):
            code = error.code or 0
            if not isinstance(code, int):
                print(code, file=sys.stderr)
        elif error is not None:
            traceback.print_exception(error)
        flush(error)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code & 0xFF if isinstance(code, int) else 1)


def _register_finalizer(_: object = None) -> None:
    """A child of `multiprocessing` starts by clearing the `atexit` functions and all finalizers."""
    # A finalizer cannot see the exception that ended the child. A message that causes one must still use an attempt.
    cause = ChildProcessError("the process ended before it settled the message")
    multiprocessing.util.Finalize(None, flush, args=(cause,), exitpriority=-100)


atexit.register(lambda: flush(getattr(sys, "last_value", None)))
multiprocessing.util.register_after_fork(flush, _register_finalizer)
if multiprocessing.parent_process() is not None:
    _register_finalizer()
