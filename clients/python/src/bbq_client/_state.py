"""A client's state on one event loop of one process, and its shutdown.

It ends when the client is closed or garbage collected, when the loop ends (as after `asyncio.run`), or when
the process exits. In each case its *backlog*, the unconfirmed messages of publishers and the pending acks and
nacks, is sent or reported.
"""

from __future__ import annotations

import asyncio
import secrets
import sys
import weakref
from collections import Counter, deque
from collections.abc import AsyncGenerator, Awaitable
from contextlib import suppress
from typing import Any

from . import _exit, _process, proto
from ._background import Background
from ._batcher import Batcher, Limits, Target
from ._credentials import Credentials
from ._direct import DirectPublisher
from ._rpc import Rpc
from ._stub import QueueStub
from ._telemetry import Telemetry
from .errors import Closed
from .profile import Profile
from .publisher import AsyncPublisher, Pipeline
from .subscription import AsyncSubscription
from .worker import Worker


class Identity:
    """What a client shares with those derived from it, and with its pickled copies in the same process.

    When it is garbage collected, the client's connections and thread end.
    """

    def __init__(self, profile: Profile, telemetry: Telemetry, id: str = "") -> None:
        self.telemetry = telemetry
        self.profile, self.id = profile, id or secrets.token_hex(16)
        self.is_closed = False
        # A forked child keeps them, because it may have dropped the privilege to read their files.
        self.credentials: Credentials | None = None
        # The queues of tasks. A call creates one of them if it is missing.
        self.declared_queues: set[str] = set()
        _identities[self.id] = self
        weakref.finalize(self, _release, self.id).atexit = False

    def __reduce__(self) -> tuple[object, ...]:
        return _unpickle, (self.profile, self.id)


_identities: weakref.WeakValueDictionary[str, Identity] = weakref.WeakValueDictionary()
# Keeps the latest copies alive, or each task of a process pool would connect anew.
_unpickled: deque[Identity] = deque(maxlen=8)


def _unpickle(profile: Profile, id: str) -> Identity:
    identity = _identities.get(id) or Identity(profile, Telemetry({}), id)
    if identity not in _unpickled:
        _unpickled.append(identity)
    return identity


def _release(id: str) -> None:
    """The garbage collector calls this in any thread and at any point, so it must not lock or wait."""
    process = _process.current()
    thread = process.threads.pop(id, None)
    for (client, loop), state in list(process.states.items()):
        if client == id and (thread is None or loop is not thread.loop):
            try:
                loop.call_soon_threadsafe(Background, state.finish, state.rpc.telemetry.log)
            except RuntimeError:
                # The loop is closed.
                del process.states[client, loop]
    if thread is not None:
        state = process.states.get((id, thread.loop))
        with suppress(Closed):
            thread.start(state.finish() if state else asyncio.sleep(0), lambda task: thread.stop_soon())


class LoopState:
    """A connection, and everything that uses it."""

    def __init__(self, identity: Identity) -> None:
        self.loop, self.process = asyncio.get_running_loop(), _process.current()
        self._key = identity.id, self.loop
        identity.credentials = identity.credentials or Credentials(identity.profile)
        self.rpc = Rpc(identity.profile, identity.credentials, identity.declared_queues, identity.telemetry)
        self.stub = QueueStub(self.rpc, _exit.FLUSH_TIMEOUT)
        # The batchers of `publish`. A target without pending messages has none.
        self._batchers: dict[Target, Batcher] = {}
        self.direct = DirectPublisher(self.stub)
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

    def publish(
        self, target: Target, message: proto.Message, timeout: float
    ) -> asyncio.Future[proto.PublishResult]:
        self.stub.writes.check_open()
        if (batcher := self._batchers.get(target)) is None:
            batcher = self._batchers[target] = Batcher(
                self.stub, target, Limits(), lambda: self._batchers.pop(target)
            )
        result: asyncio.Future[proto.PublishResult] = self.loop.create_future()
        # A finite deadline, because the batcher takes an infinite one for a publisher's.
        batcher.add(message, self.loop.time() + min(timeout, sys.maxsize), result)
        return result

    async def _watch_loop(self) -> AsyncGenerator[None, None]:
        """asyncio has no hook for the end of a loop, but it closes async generators then."""
        try:
            yield
        finally:
            if not self._ended.is_set() and not self.process.is_inherited:
                await self.finish()

    def forget(self) -> None:
        """Unregisters this state, once its connection is closed."""
        if self.process.states.get(self._key) is self:
            del self.process.states[self._key]
        self._ended.set()
        if not self._watcher.ag_running:
            _step(self._watcher.aclose())

    async def close(self, cause: BaseException | None) -> None:
        """See `AsyncClient.close`. Later callers only wait for the first."""
        if self._is_closing:
            await self._ended.wait()
            return
        self._is_closing = True
        try:
            for worker in self.workers:
                worker.stop()
            pipelines = await self._shut_down(cause)
        finally:
            self._is_closing = False
        # One publisher's error is raised, and those of the others are logged.
        error = next(filter(None, map(Pipeline.take_error, pipelines)), None)
        for line in self._describe_backlog():
            self.rpc.telemetry.log.warning("%s", line)
        self.forget()
        if error is not None:
            raise error

    async def finish(self, cause: BaseException | None = None) -> None:
        """Ends a client that was not closed: flushes, reports the rest, and gives handlers no grace."""
        for worker in self.workers:
            worker.abort()
        await self._shut_down(cause)
        self.report_backlog()
        self.forget()

    async def _shut_down(self, cause: BaseException | None) -> set[Pipeline]:
        """Returns the pipelines that it has closed."""
        # First, because their handlers may still publish.
        for worker in list(self.workers):
            await worker.ended()
        await self.direct.close()
        pipelines = self._all_pipelines()
        for pipeline in pipelines:
            pipeline.close()
        leaving = [each._start_closing(cause, _exit.FLUSH_TIMEOUT) for each in self.subscriptions]
        await self.stub.writes.close(_exit.FLUSH_TIMEOUT)
        if leaving:
            await asyncio.wait(leaving)
        await self.rpc.channel.close()
        # Closing the channel fails all that is still pending.
        await self.stub.writes.close(_exit.CLOSE_TIMEOUT)
        return pipelines

    def _all_pipelines(self) -> set[Pipeline]:
        return {*self.pipelines.values(), *self.busy_pipelines}

    def report_backlog(self) -> None:
        """Writes to standard error, because logging may have been silenced or shut down. Thread-safe."""
        for line in self._describe_backlog():
            with suppress(OSError, ValueError):
                print(f"bbq_client: {line}", file=sys.stderr, flush=True)

    def _describe_backlog(self) -> list[str]:
        """One line per queue and kind of loss."""
        unconfirmed: Counter[str] = Counter()
        errors: dict[str, BaseException] = {}
        for pipeline in self._all_pipelines():
            count, error = pipeline.take_losses()
            unconfirmed[pipeline.queue] += count
            if error is not None:
                errors.setdefault(pipeline.queue, error)
        unsettled = self.stub.writes.unsettled.copy()
        self.stub.writes.unsettled.clear()
        sessions = [each._session for each in list(self.subscriptions)]
        for session in sessions + [session for worker in list(self.workers) for session in worker.sessions]:
            unsettled[session.queue] += session.pending_results
        return [
            f"{queue}: {count} published messages were not confirmed, and may not be stored: "
            f"{errors.get(queue, 'the server did not answer in time')}"
            for queue, count in (+unconfirmed).items()
        ] + [
            f"{queue}: {count} acks or nacks were not confirmed, so their messages may be redelivered"
            for queue, count in (+unsettled).items()
        ]


def _step(awaitable: Awaitable[object]) -> None:
    """Runs an awaitable that does not suspend."""
    with suppress(StopIteration):
        next(awaitable.__await__())
