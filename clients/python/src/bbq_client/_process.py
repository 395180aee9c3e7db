"""The clients' resources in this process, and their handling at a fork.

A client object is only a description. Its connections, threads and pending work are registered in the current
`Process`, and are created on first use. A forked child starts with an empty one, so it connects by itself.

Invariants:
- A child never uses or finalizes what it inherited, and it closes its copies of the parent's sockets.
- During a fork the event loops of clients pause between two callbacks, so that they hold no lock, for example
  in OpenSSL, that the child would inherit in the held state.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import PurePath
from typing import Any

from . import _native

# Seconds that a fork waits for event loops to pause. A handler may be blocking one.
PAUSE_TIMEOUT = 1.0
# The server's limit, in bytes.
CONSUMER_NAME_MAX = 128


class Process:
    """The registry of one process."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        # The `LoopThread` of each blocking client, by the client's id.
        self.threads: dict[str, Any] = {}
        # The `LoopState` of each client on each event loop, by the client's id and the loop.
        self.states: dict[tuple[str, asyncio.AbstractEventLoop], Any] = {}
        # Guards the creation of threads and sockets. Never held while waiting.
        self.lock = _native.new_lock()
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        # A fork waits for each of these locks to be released.
        self._busy: set[Any] = set()
        # The loops that have not yet reached the pause of an earlier fork.
        self._late: set[asyncio.AbstractEventLoop] = set()
        # Held during a fork. Paused loops wait for it.
        self._forking = _native.new_lock()

    @property
    def is_inherited(self) -> bool:
        """Whether this is the registry of a parent process."""
        return self.pid != os.getpid()

    def new_socket(self, family: int, kind: int) -> socket.socket:
        """Opens a non-blocking socket that forked children do not keep open."""
        with self.lock:
            opened = self.adopt(_native.original("socket", "socket")(family, kind))
        opened.setblocking(False)
        return opened

    def adopt(self, opened: socket.socket) -> socket.socket:
        """Has forked children close a socket. No fork may happen between its creation and this call."""
        self._sockets.add(opened)
        return opened

    @contextmanager
    def delaying_forks(self) -> Iterator[None]:
        """For a call that takes locks outside of Python, such as `getaddrinfo`."""
        while True:
            lock = _native.new_lock()
            with lock:
                try:
                    # Added first: a fork either finds the lock, or has already taken `_forking`.
                    self._busy.add(lock)
                    if not self._forking.locked():
                        yield
                        return
                finally:
                    self._busy.discard(lock)
            with self._forking:
                pass

    def _pause(self) -> None:
        self._forking.acquire()
        try:
            end = time.monotonic() + PAUSE_TIMEOUT
            loops = {loop for _, loop in list(self.states) if loop.is_running()} - self._late
            paused = [self._pause_loop(loop) for loop in loops if loop is not _native.running_loop()]
            for locks in (paused, self._busy):
                for lock in list(locks):
                    lock.acquire(timeout=max(end - time.monotonic(), 0))
        finally:
            self.lock.acquire()

    def _pause_loop(self, loop: asyncio.AbstractEventLoop) -> Any:
        """Returns a lock that is released once the loop has paused."""
        paused = _native.new_lock()
        paused.acquire()

        def pause() -> None:
            self._late.discard(loop)
            paused.release()
            with self._forking:
                pass

        self._late.add(loop)
        try:
            loop.call_soon_threadsafe(pause)
        except RuntimeError:
            paused.release()
        return paused

    def _resume(self) -> None:
        for lock in (self.lock, self._forking):
            # A KeyboardInterrupt may have ended `_pause` early.
            with suppress(RuntimeError):
                lock.release()

    def _close_sockets(self) -> None:
        """Closes a child's copies, which would hide the parent's death from the server."""
        if descriptors := [fd for inherited in self._sockets if (fd := inherited.detach()) >= 0]:
            null = os.open(os.devnull, os.O_RDWR)
            for descriptor in descriptors:
                # The number stays taken, because the parent's event loop still refers to it.
                os.dup2(null, descriptor, inheritable=False)
            os.close(null)


_current = Process()
# The registries of parent processes. Collecting them would run the cleanup code of their tasks.
_inherited: list[Process] = []


def current() -> Process:
    """Also notices a fork that did not run Python's hooks, as uWSGI's does by default."""
    global _current
    if _current.is_inherited:
        _inherited.append(_current)
        _current = Process()
        _native.own_threads.clear()
    return _current


def _after_fork_in_child() -> None:
    if (parent := _current) is not current():
        parent._close_sockets()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=lambda: current()._pause(),
        after_in_parent=lambda: current()._resume(),
        after_in_child=_after_fork_in_child,
    )


def consumer_name() -> str:
    """The default consumer name, PROGRAM@HOST:PID, cut to the server's limit."""
    path = PurePath(next(iter(getattr(sys, "argv", ())), ""))
    program = path.parent.name if path.name == "__main__.py" else path.name
    if not program or program.startswith("-"):
        program = "python"
    suffix = f"@{_cut(socket.gethostname(), CONSUMER_NAME_MAX // 2)}:{os.getpid()}"
    return _cut(program, CONSUMER_NAME_MAX - len(suffix.encode())) + suffix


def _cut(text: str, size: int) -> str:
    printable = "".join(character if character.isprintable() else "_" for character in text)
    return printable.encode()[:size].decode(errors="ignore")
