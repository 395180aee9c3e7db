"""The liveness file, whose age tells a probe that a worker has frozen.

Invariant: the file is touched by the worker's event loop, and under gevent by its hub. A handler that blocks
either of them, or that holds the GIL, stops the touches. An outage of the server does not. Child processes
report through a `Pulse`, and the touches also stop while all children of a queue are frozen.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from . import _native
from ._log import Log
from ._native import Hub
from ._threads import Bridge
from .errors import FailedPrecondition

# Seconds between two touches.
TOUCH_INTERVAL = 5.0
# The capacity of a pipe on Linux.
PIPE_BYTES = 65_536

LivenessFile = str | os.PathLike[str] | None


@contextmanager
def touching(
    file: LivenessFile,
    bridge: Bridge,
    hub: Hub | None,
    log: Log,
    is_frozen: Callable[[], bool] = lambda: False,
) -> Iterator[bool]:
    """Touches `file`, by default BBQ_LIVENESS_FILE, until the block ends. Raises FailedPrecondition.

    Yields whether there is a file.
    """
    if file is None:
        file = os.environ.get("BBQ_LIVENESS_FILE")
    if not file:
        yield False
        return
    # A handler may change the working directory.
    path = os.path.abspath(file)
    is_running, is_failing = True, False

    def touch() -> None:
        nonlocal is_failing
        if is_frozen():
            return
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
        yield True
    finally:
        is_running = False


class Pulse:
    """A pipe to which the children of one queue write while their interpreters run.

    Attributes:
        interval: The seconds between two writes of a child. None if nobody watches: a child then needs no thread.
    """

    def __init__(self, *, is_watched: bool) -> None:
        self.interval = TOUCH_INTERVAL / 2 if is_watched else None
        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        self._reader, self._writer = io.FileIO(reader, "r"), io.FileIO(writer, "w")

    def fileno(self) -> int:
        """The end for `start_pulse`."""
        return self._writer.fileno()

    def has_beaten(self) -> bool:
        """Whether a child has written since the last call."""
        # The worker's event loop may ask while another thread closes the pipe.
        with suppress(ValueError, OSError):
            return bool(self._reader.read(PIPE_BYTES))
        return False

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def start_pulse(descriptor: int, interval: float) -> None:
    """In a child: writes to its parent's `Pulse` from a thread, which runs only when it gets the GIL."""
    sleep, write = _native.original("time", "sleep"), _native.original("os", "write")

    def beat() -> None:
        with suppress(OSError):
            while write(descriptor, b"."):
                sleep(interval)

    _native.start_thread(beat)


def _touch(path: str) -> None:
    try:
        with open(path, "ab"):
            os.utime(path)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot touch the liveness file {path}: {error.strerror}; "
            "set liveness_file, --liveness-file or BBQ_LIVENESS_FILE to a path in a writable directory"
        ) from error
