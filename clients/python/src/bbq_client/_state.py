"""A client's state on one event loop of one process, and its shutdown.

It ends in one of three ways: the client is closed, the loop ends (as after `asyncio.run`), or the process
exits. The last two may find the client's tasks cancelled or suspended for good. Their *backlog*, the
unconfirmed messages of publishers and the pending acks and nacks, is then sent on a new connection.
"""

from __future__ import annotations

import asyncio
import secrets
import sys
import weakref
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from . import _exit, _log, _process
from ._coalescer import Coalescers
from ._credentials import Credentials
from ._rpc import Rpc
from ._stub import QueueStub
from .errors import Closed
from .profile import Profile
from .publisher import AsyncPublisher, Pipeline
from .subscription import AsyncSubscription
from .worker import Worker


@dataclass
class Identity:
    """The state shared by a client and those derived from it. A pickled copy keeps the `id`."""

    profile: Profile
    id: str = field(default_factory=lambda: secrets.token_hex(16))
    is_closed: bool = False
    # A forked child keeps them, because it may have dropped the privilege to read their files.
    credentials: Credentials | None = None

    def __getstate__(self) -> dict[str, object]:
        return {**vars(self), "credentials": None}


class LoopState:
    """A connection, and everything that uses it."""

    def __init__(self, identity: Identity) -> None:
        self.loop, self.process = asyncio.get_running_loop(), _process.current()
        self._profile, self._key = identity.profile, (identity.id, self.loop)
        self.rpc = Rpc(identity.profile, identity.credentials)
        identity.credentials = self.rpc.channel.credentials
        self.stub = QueueStub(self.rpc, _exit.FLUSH_TIMEOUT)
        self.coalescers = Coalescers(self.rpc, self.stub.writes)
        self.subscriptions: set[AsyncSubscription] = set()
        self.workers: set[Worker] = set()
        self.pipelines: weakref.WeakKeyDictionary[AsyncPublisher, Pipeline] = weakref.WeakKeyDictionary()
        # The pipelines that have a backlog, whether or not their publishers still exist.
        self.busy_pipelines: set[Pipeline] = set()
        self._is_closing = False
        self._ended = asyncio.Event()
        self._watcher: Any = self._watch_loop()
        _step(self._watcher.asend(None))
        self.process.states[self._key] = self

    @staticmethod
    def of(identity: Identity) -> LoopState:
        """The client's state on the running loop, created on first use."""
        state: LoopState | None = _process.current().states.get((identity.id, asyncio.get_running_loop()))
        if state is None and identity.is_closed:
            raise Closed("the client is closed", unprocessed=True)
        return state or LoopState(identity)

    async def _watch_loop(self) -> AsyncGenerator[None, None]:
        """asyncio has no hook for the end of a loop, but it closes async generators then."""
        try:
            yield
        finally:
            if not self._ended.is_set() and not self.process.is_inherited:
                await self.finish(None)

    def forget(self) -> None:
        """Unregisters this state, once its connection is closed."""
        if self.process.states.get(self._key) is self:
            del self.process.states[self._key]
        self._ended.set()
        if not self._watcher.ag_running:
            _step(self._watcher.aclose())

    async def close(self, cause: BaseException | None, timeout: float) -> None:
        """See `AsyncClient.close`. `timeout` is for pending writes. Later callers only wait for the first."""
        if self._is_closing:
            await self._ended.wait()
            return
        self._is_closing = True
        try:
            await self._close(cause, timeout)
        finally:
            self._is_closing = False

    async def _close(self, cause: BaseException | None, timeout: float) -> None:
        await asyncio.gather(*(worker.stop_and_wait() for worker in self.workers))
        publishing = [asyncio.ensure_future(pipeline.drain()) for pipeline in self._all_pipelines()]
        leaving = [subscription._close(cause, timeout) for subscription in self.subscriptions]
        end = self.loop.time() + timeout
        await asyncio.gather(self.stub.flush_all_settlements(timeout), *leaving)
        await _wait([*publishing, *self.stub.writes.close()], max(end - self.loop.time(), 0))
        await self._close_channel()
        # Closing the channel has failed all messages that were still pending.
        outcomes = await asyncio.gather(*publishing)
        await _wait([self.stub.settled()], _exit.CLOSE_TIMEOUT)
        await self.send_backlog(end - self.loop.time())
        for line in self._describe_backlog():
            _log.warning("%s", line)
        self.forget()
        for outcome in outcomes:
            if outcome is not None:
                raise outcome

    async def finish(self, cause: BaseException | None) -> None:
        """Ends a client that was not closed: flushes, reports the rest, and does not wait for handlers."""
        end = self.loop.time() + _exit.FLUSH_TIMEOUT
        flushing = [pipeline.drain() for pipeline in self._all_pipelines()]
        if await _wait([*flushing, self.stub.settled()], _exit.FLUSH_TIMEOUT):
            await self.send_backlog(end - self.loop.time())
        self.report_backlog()
        # An exception elsewhere in the program is not the fault of a worker's messages.
        leaving = [each._close(None if self.workers else cause) for each in self.subscriptions]
        await _wait(leaving, max(end - self.loop.time(), _exit.CLOSE_TIMEOUT))
        await self._close_channel()
        self.forget()

    async def _close_channel(self) -> None:
        """Fails the pending calls, and with them ends the subscriptions that still wait for settlements."""
        await self.rpc.channel.close()
        await _wait([each._close(None) for each in self.subscriptions], _exit.CLOSE_TIMEOUT)

    def _all_pipelines(self) -> set[Pipeline]:
        return {*self.pipelines.values(), *self.busy_pipelines}

    @property
    def has_backlog(self) -> bool:
        return bool(self.stub.unsettled) or any(each.has_backlog for each in self.busy_pipelines)

    async def send_backlog(self, timeout: float) -> None:
        """Sends the backlog on a new connection of the running loop, for up to `timeout` seconds."""
        if timeout <= 0 or not self.has_backlog:
            return
        stub = QueueStub(Rpc(self._profile, self.rpc.channel.credentials), timeout)
        sending = [pipeline.resend(stub) for pipeline in self.busy_pipelines]
        tasks = [asyncio.ensure_future(each) for each in (*sending, self.stub.resettle(stub))]
        await asyncio.wait(tasks, timeout=timeout)
        # This ends the remaining calls.
        await stub.rpc.channel.close()
        await _wait(tasks, _exit.CLOSE_TIMEOUT)

    def report_backlog(self) -> None:
        """Writes to standard error, because logging may have been silenced or shut down. Thread-safe."""
        for line in self._describe_backlog():
            with suppress(OSError, ValueError):
                print(f"bbq_client: {line}", file=sys.stderr, flush=True)

    def _describe_backlog(self) -> list[str]:
        """One line per queue and kind of loss. What is described once is not described again."""
        unconfirmed: Counter[str] = Counter()
        errors: dict[str, BaseException] = {}
        for pipeline in self._all_pipelines():
            count, error = pipeline.take_losses()
            unconfirmed[pipeline.queue] += count
            if error is not None:
                errors.setdefault(pipeline.queue, error)
        unsettled = Counter(queue for queue, _ in list(self.stub.unsettled))
        self.stub.unsettled.clear()
        return [
            f"{queue}: {count} published messages were not confirmed, and may not be stored: "
            f"{errors.get(queue, 'the server did not answer in time')}"
            for queue, count in (+unconfirmed).items()
        ] + [
            f"{queue}: {count} acks or nacks were not confirmed, so their messages may be redelivered"
            for queue, count in unsettled.items()
        ]


async def _wait(awaitables: Iterable[Awaitable[object]], timeout: float) -> bool:
    """Whether all have ended within `timeout` seconds. The others keep running."""
    tasks = [asyncio.ensure_future(each) for each in awaitables]
    return not tasks or not (await asyncio.wait(tasks, timeout=timeout))[1]


def _step(awaitable: Awaitable[object]) -> None:
    """Runs an awaitable that does not suspend."""
    with suppress(StopIteration):
        next(awaitable.__await__())
