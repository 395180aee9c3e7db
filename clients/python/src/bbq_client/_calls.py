"""The way of every call: other tries until its deadline where they are safe, and errors that say what became of it.

Always true: a call that would do its work twice is repeated only if the server certainly did nothing.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import math
import random
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from google.protobuf.message import DecodeError, Message

from ._schema import METHODS, Request, StreamRequest
from ._wire import Answers, Transport, Wire
from .errors import BbqError, Closed, ConnectFailed, DeadlineExceeded, Internal, PermissionDenied, Unauthenticated, Unavailable
from .proto import PublishRequest, TransactRequest

if TYPE_CHECKING:
    from .profile import Profile

Response = TypeVar("Response", bound=Message)

_log = logging.getLogger("bbq_client")
# What is said of a call before anyone looks whether it was made before.
_SAID_BEFORE = (Unavailable, DeadlineExceeded, Unauthenticated, PermissionDenied)

# The server knows a numbered Publish again for 10 minutes, and a transaction for an hour. A try may take a while to get there.
PUBLISH_KNOWN = 9 * 60.0
TRANSACTION_KNOWN = 55 * 60.0
# The most calls of one producer that may be without an answer.
OPEN_MAX = 10_000
# There is no other try if less than this is left, in seconds.
TRY_MIN = 0.05


class Backoff:
    """Pauses between tries, as docs/protocol.md has them: a random part of a bound that doubles from 0.1 s to 2 s, and what the server
    asked for."""

    def __init__(self) -> None:
        self._bound = 0.1

    def within(self, left: float, error: BbqError) -> float | None:
        """How long to wait after this error so that there is still time for another try; none if there is too little."""
        asked = error.retry_after or 0
        delay = min(self.delay(error), (left + asked) / 2)
        return delay if left - asked > TRY_MIN else None

    def delay(self, error: BbqError) -> float:
        """How long to wait after this error."""
        jittered = random.uniform(0, self._bound)
        self._bound = min(self._bound * 2, 2.0)
        return (error.retry_after or 0) + jittered


class Producer:
    """Numbers the Publish calls of a client, so that the server knows one that is tried again."""

    def __init__(self) -> None:
        self._id = secrets.token_hex(16)
        self._last = 0
        # Those without an answer, the oldest first.
        self._open: dict[int, None] = {}
        self._answered = asyncio.Event()

    @asynccontextmanager
    async def number(self, request: PublishRequest) -> AsyncIterator[None]:
        """Gives a request its number, for as long as it may be tried again."""
        while self._open and self._last + 1 - next(iter(self._open)) >= OPEN_MAX:
            self._answered.clear()
            await self._answered.wait()
        self._last = call = self._last + 1
        self._open[call] = None
        request.producer_id, request.request_sequence, request.first_unconfirmed_sequence = self._id, call, next(iter(self._open))
        try:
            yield
        finally:
            del self._open[call]
            self._answered.set()


class Calls:
    """Makes the calls of a client."""

    def __init__(self, profile: Profile) -> None:
        self.wire = Wire(profile)
        self.producer = Producer()

    async def connect(self, wait: float) -> None:
        """Waits up to `wait` seconds for the first connection. Closes the wire if there is none."""
        loop, backoff = asyncio.get_running_loop(), Backoff()
        end = loop.time() + wait
        try:
            while True:
                try:
                    await self.wire.connect()
                    return
                except ConnectFailed as error:
                    delay = backoff.within(end - loop.time(), error)
                    if delay is None:
                        raise
                    _log.warning("%s; trying again until %.0f s are over", error, wait)
                    await self.wire.pause(delay)
        except BaseException:
            await self.wire.close()
            raise

    async def call(self, request: Request[Response], timeout: float) -> Response:
        """Makes a call, again and again if that is safe, until it is answered or `timeout` seconds are over."""
        return await Call(self, request, asyncio.get_running_loop().time() + timeout).answer()

    async def open(self, request: StreamRequest[Response]) -> Stream[Response]:
        """Opens a stream, once, and returns when the server has accepted it."""
        method = METHODS[type(request)]
        transport: Transport | None = None
        try:
            transport = await self.wire.connect()
            answers = await transport.open(method.path, request.SerializeToString())
        except asyncio.CancelledError:
            raise self._cancelled() from None
        except Unavailable as error:
            raise self._noted(error, transport) from None
        return Stream(self, transport, answers, cast("type[Response]", method.response))

    def _cancelled(self) -> BaseException:
        """grpcio cancels whoever waits on a channel that is closed; only who was cancelled itself is to see that."""
        task = asyncio.current_task()
        if self.wire.closed and not (task and task.cancelling()):
            return Closed("the client was closed")
        return asyncio.CancelledError()

    def _noted(self, error: Unavailable, transport: Transport | None) -> BbqError:
        if self.wire.closed:
            return Closed("the client was closed", unprocessed=error.is_unprocessed)
        if error._is_leaderless and transport is not None:
            self.wire.leave(transport)
        elif error.reason is None:
            self.wire.lost()
        return error


class Call(Generic[Response]):
    """One call, and what its tries tell of it."""

    def __init__(
        self, calls: Calls, request: Request[Response], end: float, renew: Callable[[], bool] | None = None
    ) -> None:
        """`renew` may change the request before a try, as long as certainly nothing was done, or end the call by saying False."""
        self._calls, self._request, self._end, self._renew = calls, request, end, renew
        # Whether a try is on its way, and whether one before may have had its effect although no answer came.
        self._sent = self._unknown = False
        self._before: BbqError | None = None

    async def answer(self) -> Response:
        """Tries until there is an answer, or no time for another try."""
        method = METHODS[type(self._request)]
        known = math.inf if method.repeatable else _known_for(self._request)
        wire, loop = self._calls.wire, asyncio.get_running_loop()
        backoff, encoded = Backoff(), b""
        # When the first try began that may have had its effect.
        doubtful = math.inf
        while True:
            began = loop.time()
            if not self._unknown:
                if self._renew is not None and not self._renew():
                    raise self.late()
                encoded = self._request.SerializeToString()
            try:
                return cast(Response, method.response.FromString(await self._try(method.path, encoded)))
            except DecodeError:
                error: BbqError = Internal("the answer cannot be decoded")
            except DeadlineExceeded as late:
                # The try before knows more of what is wrong.
                error = copy.copy(self._before or late)
                error.is_unprocessed = late.is_unprocessed
            except BbqError as failed:
                # All who waited for a connection have the same one.
                error = copy.copy(failed)
            self._sent = False
            if not error.is_unprocessed:
                self._unknown = True
                doubtful = min(doubtful, began)
            elif self._unknown and isinstance(error, _SAID_BEFORE):
                # This try did nothing; the one before may have.
                error.is_unprocessed = False
            delay = backoff.within(self._end - loop.time(), error)
            if not self._may_pass(error) or delay is None or wire.closed or loop.time() + delay - doubtful >= known:
                raise _told(error, self._request)
            self._before = error
            await wire.pause(delay)

    def _may_pass(self, error: BbqError) -> bool:
        return isinstance(error, Unavailable) or (error.is_unprocessed and error.retry_after is not None)

    async def _try(self, path: str, request: bytes) -> bytes:
        calls, end = self._calls, self._end
        transport: Transport | None = None
        if end <= asyncio.get_running_loop().time():
            raise DeadlineExceeded("there was no time left for the call", unprocessed=True)
        try:
            async with asyncio.timeout_at(end):
                transport = await calls.wire.connect()
                self._sent = True
                return await transport.call(path, request, end - asyncio.get_running_loop().time())
        except TimeoutError:
            raise DeadlineExceeded("no answer within the deadline", unprocessed=transport is None) from None
        except asyncio.CancelledError:
            raise calls._cancelled() from None
        except Unavailable as error:
            raise calls._noted(error, transport) from None

    def late(self) -> BbqError:
        """What it is to somebody who can wait no longer, while it goes on for others."""
        error = copy.copy(self._before) or DeadlineExceeded("no answer within the deadline")
        error.is_unprocessed = not (self._sent or self._unknown)
        return _told(error, self._request)


class Stream(Generic[Response]):
    """The responses of a stream. Closing it early cancels it."""

    def __init__(self, calls: Calls, transport: Transport, answers: Answers, response: type[Response]) -> None:
        self._calls, self._transport, self._answers, self._response = calls, transport, answers, response

    async def __aiter__(self) -> AsyncIterator[Response]:
        try:
            async for answer in self._answers:
                yield self._response.FromString(answer)
        except asyncio.CancelledError:
            raise self._calls._cancelled() from None
        except Unavailable as error:
            raise self._calls._noted(error, self._transport) from None

    async def aclose(self) -> None:
        """Ends it."""
        await self._answers.aclose()


def _known_for(request: Any) -> float:
    """How long after a call the server knows it again, in seconds."""
    if isinstance(request, PublishRequest) and request.producer_id:
        return PUBLISH_KNOWN
    if isinstance(request, TransactRequest) and request.transaction_id:
        return TRANSACTION_KNOWN
    return 0


def _told(error: BbqError, request: Any) -> BbqError:
    """The error with what became of the call."""
    if isinstance(request, PublishRequest | TransactRequest):
        error._add("nothing was stored" if error.is_unprocessed else "whether anything was stored is not known")
    elif not error.is_unprocessed:
        error._add("whether the call had an effect is not known")
    return error
