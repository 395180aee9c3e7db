"""Calls with deadlines, retries and backoff.

A failed call is retried until its deadline where that is safe. Its error says whether it had an effect.

Invariant: a call that is not idempotent is retried only if the server certainly did not process it, or
still recognizes the retry by its sequence number or transaction id.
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
from typing import Any, Generic, TypeVar, cast

from google.protobuf.message import DecodeError, Message

from ._channel import Channel, MessageStream, Transport
from ._schema import METHODS, Request, StreamRequest
from .errors import (
    BbqError,
    Closed,
    ConnectFailed,
    DeadlineExceeded,
    Internal,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from .profile import Profile
from .proto import PublishRequest, TransactRequest

Response = TypeVar("Response", bound=Message)

_log = logging.getLogger("bbq_client")
# These errors arise before the server checks for a duplicate, so they say nothing about earlier attempts.
_BEFORE_DEDUPLICATION = (Unavailable, DeadlineExceeded, Unauthenticated, PermissionDenied)

# The server deduplicates a publish for 10 minutes and a transaction for an hour. The margin covers transit.
PUBLISH_RETRY_WINDOW = 9 * 60.0
TRANSACTION_RETRY_WINDOW = 55 * 60.0
# The maximum distance between a producer's first unconfirmed sequence number and its newest.
UNCONFIRMED_MAX = 10_000
# A call is not retried with less time left than this, in seconds.
ATTEMPT_TIME_MIN = 0.05


class Backoff:
    """Exponential backoff with full jitter, as docs/protocol.md specifies.

    The bound doubles from 0.1 s to 2 s; `first` is that of the first delay. `retry_after` is added to each.
    """

    def __init__(self, first: float = 0.1) -> None:
        self._bound = first

    def delay_within(self, left: float, error: BbqError) -> float | None:
        """Like `delay`, but leaves time for a retry within `left` seconds; None if there is too little."""
        retry_after = error.retry_after or 0
        delay = min(self.delay(error), (left + retry_after) / 2)
        return delay if left - retry_after > ATTEMPT_TIME_MIN else None

    def delay(self, error: BbqError, jitter_max: float = math.inf) -> float:
        """The seconds to wait before retrying after `error`."""
        jittered = random.uniform(0, min(self._bound, jitter_max))
        self._bound = min(self._bound * 2 or 0.1, 2.0)
        return (error.retry_after or 0) + jittered


class Producer:
    """Numbers a client's Publish calls, so that the server can deduplicate retries."""

    def __init__(self) -> None:
        self._id = secrets.token_hex(16)
        self._last = 0
        # An ordered set, oldest first.
        self._unconfirmed: dict[int, None] = {}
        self._completed = asyncio.Event()

    @asynccontextmanager
    async def sequenced(self, request: PublishRequest) -> AsyncIterator[None]:
        """Assigns the next sequence number, which counts as unconfirmed until the context exits."""
        while self._unconfirmed and self._last + 1 - next(iter(self._unconfirmed)) >= UNCONFIRMED_MAX:
            self._completed.clear()
            await self._completed.wait()
        self._last = sequence = self._last + 1
        self._unconfirmed[sequence] = None
        request.producer_id, request.request_sequence = self._id, sequence
        request.first_unconfirmed_sequence = next(iter(self._unconfirmed))
        try:
            yield
        finally:
            del self._unconfirmed[sequence]
            self._completed.set()


class Rpc:
    """The channel and producer id that a client shares with the clients derived from it."""

    def __init__(self, profile: Profile) -> None:
        self.channel = Channel(profile)
        self.producer = Producer()

    async def connect(self, wait: float) -> None:
        """Waits up to `wait` seconds for the first connection. Closes the channel on failure."""
        loop, backoff = asyncio.get_running_loop(), Backoff()
        end = loop.time() + wait
        try:
            while True:
                try:
                    await self.channel.connect()
                    return
                except ConnectFailed as error:
                    delay = backoff.delay_within(end - loop.time(), error)
                    if delay is None:
                        raise
                    _log.warning("%s; retrying for up to %.0f s", error, wait)
                    await self.channel.sleep(delay)
        except BaseException:
            await self.channel.close()
            raise

    async def call(self, request: Request[Response], timeout: float) -> Response:
        """Makes a unary call, with retries for up to `timeout` seconds."""
        return await Call(self, request, asyncio.get_running_loop().time() + timeout).run()

    async def open(self, request: StreamRequest[Response]) -> Stream[Response]:
        """Opens a stream, without retries, and returns when the server has accepted it."""
        method = METHODS[type(request)]
        transport: Transport | None = None
        try:
            transport = await self.channel.connect()
            messages = await transport.open(method.path, request.SerializeToString())
        except asyncio.CancelledError:
            raise self._cancellation_error() from None
        except Unavailable as error:
            raise self._on_unavailable(error, transport) from None
        return Stream(self, transport, messages, cast("type[Response]", method.response))

    def _cancellation_error(self) -> BaseException:
        """grpcio cancels all calls of a closed channel. That is Closed, unless this task was cancelled."""
        task = asyncio.current_task()
        if self.channel.closed and not (task and task.cancelling()):
            return Closed("the client was closed")
        return asyncio.CancelledError()

    def _on_unavailable(self, error: Unavailable, transport: Transport | None) -> BbqError:
        """Tells the channel about a failed connection or node, and returns the error for the caller."""
        if self.channel.closed:
            return Closed("the client was closed", unprocessed=error.is_unprocessed)
        if error._is_leaderless and transport is not None:
            self.channel.on_no_leader(transport)
        elif error.reason is None:
            self.channel.on_connection_lost()
        return error


class Call(Generic[Response]):
    """One unary call, across all its attempts."""

    def __init__(
        self, rpc: Rpc, request: Request[Response], end: float, rebuild: Callable[[], bool] | None = None
    ) -> None:
        """`end` is the deadline by the loop's clock.

        `rebuild` runs before each attempt until one may have been processed. It may change the request, or
        return False to abandon the call.
        """
        self._rpc, self._request, self._end, self._rebuild = rpc, request, end, rebuild
        self._sent = False
        # Whether an earlier attempt failed without proof that it had no effect.
        self._maybe_processed = False
        self._last_error: BbqError | None = None

    async def run(self) -> Response:
        """Retries until the call succeeds, fails permanently or runs out of time."""
        method = METHODS[type(self._request)]
        retry_window = math.inf if method.idempotent else _retry_window(self._request)
        channel, loop = self._rpc.channel, asyncio.get_running_loop()
        backoff, encoded = Backoff(), b""
        # The start of the first attempt that may have been processed.
        uncertain_since = math.inf
        while True:
            started = loop.time()
            if not self._maybe_processed:
                if self._rebuild is not None and not self._rebuild():
                    raise self.deadline_error()
                encoded = self._request.SerializeToString()
            try:
                return cast(Response, method.response.FromString(await self._attempt(method.path, encoded)))
            except DecodeError:
                error: BbqError = Internal("cannot decode the response")
            except DeadlineExceeded as late:
                # The previous attempt's error is more informative than a timeout.
                error = copy.copy(self._last_error or late)
                error.is_unprocessed = late.is_unprocessed
            except BbqError as failed:
                # Copied, because all calls that waited for a connection get the same error object.
                error = copy.copy(failed)
            self._sent = False
            if not error.is_unprocessed:
                self._maybe_processed = True
                uncertain_since = min(uncertain_since, started)
            elif self._maybe_processed and isinstance(error, _BEFORE_DEDUPLICATION):
                # This attempt had no effect, but an earlier one may have.
                error.is_unprocessed = False
            delay = backoff.delay_within(self._end - loop.time(), error)
            if (
                not self._is_retryable(error)
                or delay is None
                or channel.closed
                or loop.time() + delay - uncertain_since >= retry_window
            ):
                raise _with_outcome(error, self._request)
            self._last_error = error
            await channel.sleep(delay)

    def _is_retryable(self, error: BbqError) -> bool:
        return isinstance(error, Unavailable) or (error.is_unprocessed and error.retry_after is not None)

    async def _attempt(self, path: str, request: bytes) -> bytes:
        rpc, end = self._rpc, self._end
        transport: Transport | None = None
        if end <= asyncio.get_running_loop().time():
            raise DeadlineExceeded("the deadline passed before the call was sent", unprocessed=True)
        try:
            async with asyncio.timeout_at(end):
                transport = await rpc.channel.connect()
                self._sent = True
                return await transport.call(path, request, end - asyncio.get_running_loop().time())
        except TimeoutError:
            raise DeadlineExceeded("no response before the deadline", unprocessed=transport is None) from None
        except asyncio.CancelledError:
            raise rpc._cancellation_error() from None
        except Unavailable as error:
            raise rpc._on_unavailable(error, transport) from None

    def deadline_error(self) -> BbqError:
        """The error for one caller whose deadline passes while the shared call continues."""
        error = copy.copy(self._last_error) or DeadlineExceeded("no response before the deadline")
        error.is_unprocessed = not (self._sent or self._maybe_processed)
        return _with_outcome(error, self._request)


class Stream(Generic[Response]):
    """The decoded responses of a server stream."""

    def __init__(
        self, rpc: Rpc, transport: Transport, messages: MessageStream, response: type[Response]
    ) -> None:
        self._rpc, self._transport, self._messages, self._response = rpc, transport, messages, response

    async def __aiter__(self) -> AsyncIterator[Response]:
        try:
            async for message in self._messages:
                yield self._response.FromString(message)
        except asyncio.CancelledError:
            raise self._rpc._cancellation_error() from None
        except Unavailable as error:
            raise self._rpc._on_unavailable(error, self._transport) from None

    async def aclose(self) -> None:
        """Cancels the stream unless it has ended."""
        await self._messages.aclose()


def _retry_window(request: Any) -> float:
    """For how many seconds the server recognizes a retry of `request`; 0 if it does not."""
    if isinstance(request, PublishRequest) and request.producer_id:
        return PUBLISH_RETRY_WINDOW
    if isinstance(request, TransactRequest) and request.transaction_id:
        return TRANSACTION_RETRY_WINDOW
    return 0


def _with_outcome(error: BbqError, request: Any) -> BbqError:
    """Appends to the error's message whether the call had an effect."""
    if isinstance(request, PublishRequest | TransactRequest):
        error._append(
            "nothing was stored" if error.is_unprocessed else "it is not known whether anything was stored"
        )
    elif not error.is_unprocessed:
        error._append("it is not known whether the call had an effect")
    return error
