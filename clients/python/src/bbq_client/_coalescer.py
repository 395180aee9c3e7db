"""Lets concurrent publishes of single messages share calls.

Each target has one call in flight, and whatever queues up meanwhile goes into the next, without a timer.

Invariants:
- Each message has its own result and deadline.
- The parts of a rejected call move to coalescers of their own, so that later messages do not wait for them.
- A stuck call holds up later messages only briefly. They have not been sent, so they get a call beside it.
- A message whose caller has stopped waiting is not sent, except in the retry of an attempt that may have been
  processed: the server deduplicates only an identical request.
- A call ends when none of its callers waits for it, and an idle target has no state.
"""

from __future__ import annotations

import asyncio
import copy
import math
from collections import deque
from collections.abc import Coroutine, Hashable, Iterable
from itertools import chain
from typing import Any

from . import _tracing, proto
from ._rpc import Call, Deadline, Rpc, StallTimeout
from ._stub import Writes
from .errors import BbqError, DeadlineExceeded, Internal, LoopStopped
from .publisher import FRAMING_BYTES, may_be_one_message

# A queue, a topic and a routing key. Either the first or the other two are empty.
Target = tuple[str, str, str]

# The limits of a shared call.
CALL_MESSAGES_MAX = 1_000
CALL_BYTES_MAX = 1024 * 1024
# A message of this many bytes gets a call of its own, so that small ones do not wait for its upload.
LARGE_MESSAGE_BYTES = 64 * 1024
# Seconds that a message waits for the call before it, which may be stuck. At most half its timeout.
WAIT_MAX = 1.0
# The fewest seconds between two scans for expired messages.
EXPIRY_SCAN_INTERVAL = 0.02
# The reasons for which a call may be rejected although some of its messages fit.
_NO_ROOM_REASONS = frozenset({"QUEUE_FULL", "QUOTA_EXCEEDED", "DISK_LOW"})


class PendingPublish(asyncio.Future[proto.PublishResult]):
    """The result of one message. Cancelling it withdraws the message, unless that has been sent."""

    __slots__ = ("call", "coalescer", "end", "message", "size", "timeout")

    coalescer: PublishCoalescer
    message: proto.Message
    size: int
    timeout: float
    end: float
    # The latest call that carried it.
    call: Call[proto.PublishResponse] | None

    def cancel(self, msg: Any = None) -> bool:
        if was_pending := super().cancel(msg):
            self.coalescer.cancel_abandoned_call()
        return was_pending

    def due(self, moved_at: float) -> float:
        """When it expires. The default deadline waits for large calls: its own, or those ahead of it."""
        return max(self.end, moved_at + self.timeout) if isinstance(self.timeout, StallTimeout) else self.end

    def expire(self) -> None:
        text = "the deadline passed before the message could be sent; nothing was stored"
        self.fail(self.call.deadline_error() if self.call else DeadlineExceeded(text, unprocessed=True))

    def fail(self, error: Exception) -> None:
        if not self.done():
            # Copied, because raising an exception changes its traceback.
            self.set_exception(copy.copy(error))


class Coalescers:
    """The coalescers of a client's busy targets. Each is one of the `writes` that closing waits for."""

    def __init__(self, rpc: Rpc, writes: Writes) -> None:
        self._rpc, self._writes = rpc, writes
        self._busy: dict[Target, PublishCoalescer] = {}

    def publish(self, target: Target, message: proto.Message, timeout: float) -> PendingPublish:
        """Enqueues a message, which fails after `timeout` seconds. Raises Closed if the client is closing."""
        self._writes.check_open()
        size = message.ByteSize()
        if size >= LARGE_MESSAGE_BYTES:
            coalescer = PublishCoalescer(self._rpc, target, _SharedWrite(self._writes))
        else:
            coalescer = self._busy.get(target) or self._add(target)
        return coalescer.put(message, size, timeout)

    def _add(self, target: Target) -> PublishCoalescer:
        return PublishCoalescer(self._rpc, target, _SharedWrite(self._writes), self._busy)


class _SharedWrite:
    """A write that lasts until a coalescer, and all that took over messages from it, are idle."""

    def __init__(self, writes: Writes) -> None:
        self._end, self._holders = writes.begin(), 0

    def hold(self) -> None:
        self._holders += 1

    def release(self) -> None:
        self._holders -= 1
        if not self._holders:
            self._end()


class _NothingToSend(Exception):
    """All callers of a call have stopped waiting before it was sent."""


class PublishCoalescer:
    """The messages of one target. It is the target's entry in `busy` until it is idle or overtaken."""

    def __init__(
        self,
        rpc: Rpc,
        target: Target,
        write: _SharedWrite,
        busy: dict[Target, PublishCoalescer] | None = None,
    ) -> None:
        self._rpc, self._target, self._write = rpc, target, write
        self._busy = {} if busy is None else busy
        self._busy[target] = self
        write.hold()
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[PendingPublish] = deque()
        # The task that sends one batch, and at least those of its messages that have no result yet.
        self._task: asyncio.Task[None] | None = None
        self._sending: list[PendingPublish] = []
        self._is_abandoned = False
        # One timer serves all messages. One for each would add 10 % to the cost of a publish.
        self._timer: asyncio.TimerHandle | None = None
        self._scan_at = math.inf
        # Runs while messages wait for the call in flight.
        self._wait_timer: asyncio.TimerHandle | None = None

    def put(self, message: proto.Message, size: int, timeout: float) -> PendingPublish:
        entry = PendingPublish(loop=self._loop)
        entry.coalescer, entry.message, entry.size, entry.call = self, message, size, None
        entry.timeout, entry.end = timeout, self._loop.time() + timeout
        self._waiting.append(entry)
        if entry.end < self._scan_at:
            self._schedule_scan(entry.end)
        if self._task is None:
            self._start(self._send_next_batch())
        elif self._sending and not self._task.done():
            self._limit_wait(min(WAIT_MAX, timeout / 2))
        return entry

    def _limit_wait(self, seconds: float) -> None:
        at = self._loop.time() + seconds
        if self._wait_timer is None or at < self._wait_timer.when():
            self._stop_wait_timer()
            self._wait_timer = self._loop.call_at(at, self._overtake)

    def _stop_wait_timer(self) -> None:
        if self._wait_timer is not None:
            self._wait_timer.cancel()
            self._wait_timer = None

    def _overtake(self) -> None:
        """Moves the waiting messages to a new coalescer, which also takes the target's later ones."""
        self._wait_timer = None
        waiting = deque(self._unexpired(self._waiting))
        self._waiting.clear()
        if waiting:
            successor = PublishCoalescer(self._rpc, self._target, self._write, self._busy)
            successor._waiting = waiting
            for entry in waiting:
                entry.coalescer = successor
            successor._schedule_scan(min(entry.end for entry in waiting))
            successor._start(successor._send_next_batch())

    def cancel_abandoned_call(self) -> None:
        """Cancels the call in flight if nobody waits for it, so that it does not hold up later messages."""
        sending = self._sending
        if sending and self._task is not None:
            while sending and sending[-1].done():
                sending.pop()
            if not sending:
                self._is_abandoned = True
                self._task.cancel()

    def _start(self, sending: Coroutine[Any, Any, None]) -> None:
        self._is_abandoned = False
        self._task = self._loop.create_task(sending)
        # It runs after the callers that the task has woken, so their next messages join the next call.
        self._task.add_done_callback(self._on_sent)

    def _on_sent(self, task: asyncio.Task[None]) -> None:
        self._stop_wait_timer()
        if task.cancelled() and not self._is_abandoned:
            for entry in (*self._sending, *self._waiting):
                entry.fail(LoopStopped("the event loop stopped during the call"))
        self._sending = []
        while self._waiting and self._waiting[0].done():
            self._waiting.popleft()
        if self._waiting:
            return self._start(self._send_next_batch())
        if self._timer is not None:
            self._timer.cancel()
        if self._busy.get(self._target) is self:
            del self._busy[self._target]
        self._write.release()

    def _schedule_scan(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._scan_at = at
        self._timer = self._loop.call_at(at, self._expire_overdue) if at < math.inf else None

    def _expire_overdue(self) -> None:
        self._waiting = deque(self._unexpired(self._waiting))
        pending = (*self._unexpired(self._sending), *self._waiting)
        earliest = min((entry.due(self._rpc.moved_at) for entry in pending), default=math.inf)
        self._schedule_scan(max(earliest, self._loop.time() + EXPIRY_SCAN_INTERVAL))
        self.cancel_abandoned_call()

    def _unexpired(self, entries: Iterable[PendingPublish]) -> list[PendingPublish]:
        """Fails the entries that are overdue, and returns those that are still pending."""
        now = self._loop.time()
        for entry in entries:
            if entry.end <= now and not entry.done() and entry.due(self._rpc.moved_at) <= now:
                entry.expire()
        return [entry for entry in entries if not entry.done()]

    async def _send_next_batch(self) -> None:
        waiting, total = self._waiting, 0
        while waiting and len(self._sending) < CALL_MESSAGES_MAX:
            total += waiting[0].size + FRAMING_BYTES
            if self._sending and total > CALL_BYTES_MAX:
                break
            self._sending.append(waiting.popleft())
        if waiting:
            self._limit_wait(WAIT_MAX)
        await self._send_in_turn([self._sending.copy()])

    async def _send_in_turn(self, parts: list[list[PendingPublish]]) -> None:
        """Sends the last part first. Several parts compete for the same room, and have descending sizes."""
        while parts:
            try:
                await self._call(part := parts.pop())
            except _NothingToSend:
                pass
            except Exception as error:
                self._on_error(error, part, parts)

    def _on_error(
        self, error: Exception, part: list[PendingPublish], later: list[list[PendingPublish]]
    ) -> None:
        """Fails the messages of `part`, or hands them over in smaller parts if some of them may succeed."""
        is_full = isinstance(error, BbqError) and error.is_unprocessed and error.reason in _NO_ROOM_REASONS
        half = len(part) // 2
        if not half or not (is_full or (isinstance(error, BbqError) and may_be_one_message(error))):
            for entry in chain(part, *later) if is_full else part:
                entry.fail(error)
            return
        # A publish is atomic, so nothing was stored.
        groups = self._group_by_room(part) if is_full else [part[:half], part[half:]]
        if len(groups) > 1:
            for group in groups:
                self._hand_over([group])
        else:
            # A binary search for the smallest message that does not fit, so a full queue takes few calls.
            part.sort(key=lambda entry: entry.size)
            self._hand_over([*later, part[half:], part[:half]])
            later.clear()
        self._sending = list(chain.from_iterable(later))

    def _hand_over(self, parts: list[list[PendingPublish]]) -> None:
        """Moves the messages to a new coalescer, which takes no others and sends the parts in turn."""
        other = PublishCoalescer(self._rpc, self._target, self._write)
        other._sending = list(chain.from_iterable(parts))
        for entry in other._sending:
            entry.coalescer = other
        other._schedule_scan(min(entry.end for entry in other._sending))
        other._start(other._send_in_turn(parts))

    def _group_by_room(self, entries: list[PendingPublish]) -> list[list[PendingPublish]]:
        """Groups the messages that compete for the same room."""
        _, topic, _ = self._target
        groups: dict[Hashable, list[PendingPublish]] = {}
        for entry in entries:
            # A duplicate needs no room, and a topic may route other attributes to other queues.
            route = frozenset(entry.message.attributes.items()) if topic else None
            groups.setdefault(entry if entry.message.deduplication_id else route, []).append(entry)
        return list(groups.values())

    async def _call(self, entries: list[PendingPublish]) -> None:
        """Makes one call, and resolves its messages. Removes from `entries` those that it does not send."""
        queue, topic, routing_key = self._target
        request = (
            proto.PublishRequest(topic=topic, routing_key=routing_key)
            if topic
            else proto.PublishRequest(queue=queue)
        )

        def drop_finished() -> None:
            entries[:] = self._unexpired(entries)
            if not entries:
                raise _NothingToSend

        def rebuild() -> None:
            drop_finished()
            del request.messages[:]
            request.messages.extend([entry.message for entry in entries])

        drop_finished()
        end = max([entry.due(self._rpc.moved_at) for entry in entries])
        is_absolute = not any(isinstance(entry.timeout, StallTimeout) for entry in entries)
        call = Call(self._rpc, request, Deadline(end, is_absolute), rebuild)
        for entry in entries:
            entry.call = call
        async with self._rpc.sequenced(request):
            with _tracing.use_context(_tracing.context_of(entries[0].message)):
                results = (await call.run()).results
        if len(results) != len(entries):
            raise Internal("the publish response does not have one result per message")
        for entry, result in zip(entries, results, strict=True):
            # `call` refers to the entries, and a cycle would keep their messages until a collection.
            entry.call = None
            if not entry.done():
                entry.set_result(result)
