"""The liveness file, whose age tells a probe that a worker has frozen.

Invariant: the file is touched by the worker's event loop, and under gevent by its hub. A handler that blocks
either of them, or that holds the GIL, stops the touches. An outage of the server does not.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from ._log import Log
from ._native import Hub
from ._threads import Bridge
from .errors import FailedPrecondition

# Seconds between two touches.
TOUCH_INTERVAL = 5.0

LivenessFile = str | os.PathLike[str] | None


@contextmanager
def touching(file: LivenessFile, bridge: Bridge, hub: Hub | None, log: Log) -> Iterator[None]:
    """Touches `file`, by default BBQ_LIVENESS_FILE, until the block ends. Raises FailedPrecondition."""
    if file is None:
        file = os.environ.get("BBQ_LIVENESS_FILE")
    if not file:
        yield
        return
    # A handler may change the working directory.
    path = os.path.abspath(file)
    is_running, is_failing = True, False

    def touch() -> None:
        nonlocal is_failing
        try:
            _touch(path)
            is_failing = False
        except FailedPrecondition as error:
            if not is_failing:
                log.warning("%s", error)
            is_failing = True

    def tick() -> None:
        if not is_running:
            return
        bridge.loop.call_later(TOUCH_INTERVAL, tick)
        if hub is None:
            touch()
        else:
            hub.spawn(touch)

    _touch(path)
    bridge.call_soon(bridge.loop.call_later, TOUCH_INTERVAL, tick)
    try:
        yield
    finally:
        is_running = False


def _touch(path: str) -> None:
    try:
        with open(path, "ab"):
            os.utime(path)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot touch the liveness file {path}: {error.strerror}; "
            "set liveness_file, --liveness-file or BBQ_LIVENESS_FILE to a path in a writable directory"
        ) from error
