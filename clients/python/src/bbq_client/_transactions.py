"""Transactions of `ack_and_publish`: those that begin in the same turn of the loop share a call. None waits for an earlier call.

Always true:
- a stale receipt or a refused message fails only its own transaction: after a refusal each one goes alone;
- a shared call that may have been carried out goes again as it was, because only so the server knows it.
"""

from __future__ import annotations

import asyncio
import copy
import secrets

from ._calls import Call, Calls
from .errors import BbqError, Closed
from .proto import AckRequest, PublishRequest, TransactRequest, TransactResponse

# Together these keep a shared call within about 1 MiB.
SHARED_MAX = 64
SHARED_BYTES_MAX = 16 * 1024

# A receipt, its publish, and whether a shared call has committed them.
Member = tuple[str, PublishRequest, asyncio.Future[bool]]


class SharedCall(Call[TransactResponse]):
    def _may_pass(self, error: BbqError) -> bool:
        # A full queue may never have room for all of them at once.
        return self._unknown and error.reason not in ("QUEUE_FULL", "QUOTA_EXCEEDED") and super()._may_pass(error)


class Transactions:
    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._forming: dict[object, list[Member]] = {}
        # The event loop alone would forget them.
        self._tasks: set[asyncio.Task[None]] = set()

    async def commit(self, queue: str, receipt: str, publish: PublishRequest, deadline: float) -> None:
        """Acks and publishes, both or neither. A message of an at-most-once queue has no receipt."""
        loop = asyncio.get_running_loop()
        end = loop.time() + deadline
        # The receipt makes a second commit impossible, even under another transaction id.
        if receipt and publish.ByteSize() <= SHARED_BYTES_MAX:
            key = queue, publish.queue, publish.topic, deadline
            if key not in self._forming:
                loop.call_soon(self._send, key, queue, end)
            committed: asyncio.Future[bool] = loop.create_future()
            self._forming.setdefault(key, []).append((receipt, publish, committed))
            if await committed:
                return
        await Call(self._calls, _request(queue, [receipt] if receipt else [], [publish]), end).answer()

    def _send(self, key: object, queue: str, end: float) -> None:
        members = self._forming.pop(key)
        if len(members) == 1:
            _answer(members, False)
            return
        for at in range(0, len(members), SHARED_MAX):
            task = asyncio.create_task(self._share(queue, members[at : at + SHARED_MAX], end))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _share(self, queue: str, members: list[Member], end: float) -> None:
        members = [(receipt, publish, committed) for receipt, publish, committed in members if not committed.cancelled()]
        if not members:
            return
        request = _request(queue, [receipt for receipt, _, _ in members], [publish for _, publish, _ in members])
        try:
            await SharedCall(self._calls, request, end).answer()
        except Exception as error:
            _answer(members, False if isinstance(error, BbqError) and error.is_unprocessed else error)
        except asyncio.CancelledError:
            _answer(members, Closed("the event loop ended before the call did"))
            raise
        else:
            _answer(members, True)


def _request(queue: str, receipts: list[str], publishes: list[PublishRequest]) -> TransactRequest:
    acks = [AckRequest(queue=queue, receipts=receipts)] if receipts else []
    return TransactRequest(acks=acks, publishes=publishes, transaction_id=secrets.token_hex(16))


def _answer(members: list[Member], outcome: bool | Exception) -> None:
    for _, _, committed in members:
        if committed.done():
            continue
        if isinstance(outcome, Exception):
            committed.set_exception(copy.copy(outcome))
        else:
            committed.set_result(outcome)
