"""Calls with deadlines, retries and backoff.

A failed call is retried until its deadline where that is safe. Its error says whether it had an effect.

Invariant: a call that is not idempotent is retried only if the server certainly did not process it, or
still recognizes the retry by its sequence number or transaction id.
"""

from __future__ import annotations

import asyncio
import copy
import math
import random
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Generic, NamedTuple, TypeVar, cast

from google.protobuf.message import DecodeError, Message

from . import _connection, _log, _tracing
from ._channel import Channel
from ._connection import Connection
from ._credentials import Credentials
from ._namespaces import NAMESPACE_HEADER, namespace_of
from ._schema import METHODS, Request, StreamRequest
from .errors import (
    NODES_HEADER,
    BbqError,
    Closed,
    ConnectFailed,
    DeadlineExceeded,
    Internal,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
)
from .profile import Profile
from .proto import PublishRequest, TransactRequest

Response = TypeVar("Response", bound=Message)

# These errors arise before the server checks for a duplicate, so they say nothing about earlier attempts.
_BEFORE_DEDUPLICATION = (Unavailable, DeadlineExceeded, Unauthenticated, PermissionDenied)

# The server deduplicates a publish for 10 minutes and a transaction for an hour. The margin covers transit.
PUBLISH_RETRY_WINDOW = 9 * 60.0
TRANSACTION_RETRY_WINDOW = 55 * 60.0
# Seconds after which the server has forgotten an idle producer, so that the client can forget it too.
PRODUCER_IDLE_MAX = 10 * 60.0
# The maximum distance between a producer's first unconfirmed sequence number and its newest.
UNCONFIRMED_MAX = 10_000
# A call is not retried with less time left than this, in seconds.
ATTEMPT_TIME_MIN = 0.05
# Progress is recorded at most once in this many seconds.
PROGRESS_INTERVAL = 0.02
# Seconds between warnings while the client waits for the server or for a renewed credential.
WARN_EVERY = 10.0
RENEWAL_WARNING = "%s; waiting for the credential's file to be renewed"
# The largest number in a `grpc-timeout` header.
GRPC_TIMEOUT_MAX = 99_999_999


class StallTimeout(float):
    """A timeout in seconds whose clock stops while the call's request or response is moving.

    A plain number is an absolute deadline.
    """

    def __add__(self, seconds: float) -> StallTimeout:
        return StallTimeout(float(self) + seconds)


class Deadline(NamedTuple):
    """When a call ends, by the loop's clock. Unless `is_absolute`, progress postpones it."""

    at: float
    is_absolute: bool

    @classmethod
    def after(cls, timeout: float) -> Deadline:
        return cls(asyncio.get_running_loop().time() + timeout, not isinstance(timeout, StallTimeout))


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
        if isinstance(error, ConnectFailed):
            # The channel paces its connection attempts.
            return 0
        jittered = random.uniform(0, min(self._bound, jitter_max))
        self._bound = min(self._bound * 2 or 0.1, 2.0)
        return (error.retry_after or 0) + jittered


class Producer:
    """Numbers a client's Publish calls to one namespace, so that the server can deduplicate retries."""

    def __init__(self) -> None:
        self._id = secrets.token_hex(16)
        self._last = 0
        # An ordered set, oldest first.
        self._unconfirmed: dict[int, None] = {}
        self._completed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._used_at = self._loop.time()

    def is_idle_since(self, time: float) -> bool:
        return not self._unconfirmed and self._used_at <= time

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
            self._used_at = self._loop.time()
            self._completed.set()


class Rpc:
    """The channel and the producers that a client shares with the clients derived from it."""

    def __init__(self, profile: Profile, credentials: Credentials | None = None) -> None:
        self.channel = Channel(profile, credentials)
        # One per namespace, so that a call to a lost cluster does not use up the window of the others.
        self._producers: dict[str, Producer] = {}
        self._sweep_at = -math.inf
        # When a large request or response last moved, by the loop's clock.
        self.moved_at = -math.inf
        self._warn_at = -math.inf

    def sequenced(self, request: PublishRequest) -> AbstractAsyncContextManager[None]:
        """See `Producer.sequenced`."""
        namespace = namespace_of(request)
        if namespace not in self._producers:
            self._drop_idle_producers()
            self._producers[namespace] = Producer()
        return self._producers[namespace].sequenced(request)

    def _drop_idle_producers(self) -> None:
        if (now := asyncio.get_running_loop().time()) >= self._sweep_at:
            self._sweep_at = now + PRODUCER_IDLE_MAX
            self._producers = {
                namespace: producer
                for namespace, producer in self._producers.items()
                if not producer.is_idle_since(now - PRODUCER_IDLE_MAX)
            }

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
                    self.warn("%s; retrying for up to %.0f s", error, wait)
                    await self.channel.sleep(delay)
        except BaseException:
            await self.channel.close()
            raise

    def warn(self, text: str, *arguments: object) -> None:
        """Logs a warning, unless this client has logged one recently."""
        if (now := asyncio.get_running_loop().time()) >= self._warn_at:
            self._warn_at = now + WARN_EVERY
            _log.warning(text, *arguments)

    async def call(self, request: Request[Response], timeout: float) -> Response:
        """Makes a unary call, with retries for up to `timeout` seconds; see also `StallTimeout`."""
        return await Call(self, request, Deadline.after(timeout)).run()

    async def open(self, request: StreamRequest[Response]) -> Stream[Response]:
        """Opens a stream, without retries, and returns when the server has accepted it."""
        method, channel, namespace = METHODS[type(request)], self.channel, namespace_of(request)
        connection = await channel.connect()
        try:
            encoded = request.SerializeToString()
            response = connection.send(method.path, encoded, self._headers(namespace))
            try:
                await response.wait_for_headers()
            except BaseException:
                response.close()
                raise
            finally:
                channel.update_nodes(response.header(NODES_HEADER))
        except BbqError as error:
            raise self._on_error(error, connection, namespace) from None
        channel.on_served(namespace)
        return Stream(self, connection, namespace, response, cast("type[Response]", method.response))

    def _headers(self, namespace: str) -> tuple[tuple[str, str], ...]:
        """The headers that every call has."""
        headers = self.channel.credentials.headers()
        return (*headers, (NAMESPACE_HEADER, namespace)) if namespace else headers

    def _on_error(self, error: BbqError, connection: Connection, namespace: str) -> BbqError:
        """Tells the channel what a call's error says about its connection. Returns the caller's error."""
        if isinstance(error, Unavailable):
            if self.channel.closed:
                return Closed("the client was closed", unprocessed=error.is_unprocessed)
            if error._is_leaderless or error.reason is None:
                self.channel.fail_over(connection, namespace)
        elif isinstance(error, Unauthenticated):
            self.channel.on_unauthenticated(connection)
        elif error.reason is not None and error.is_unprocessed and error.retry_after is None:
            # The server authenticates a call before it judges the request.
            self.channel.credentials.were_accepted = True
        return error


class Call(Generic[Response]):
    """One unary call, across all its attempts."""

    def __init__(
        self,
        rpc: Rpc,
        request: Request[Response],
        deadline: Deadline,
        rebuild: Callable[[], None] | None = None,
    ) -> None:
        """`rebuild` runs just before each attempt is sent, until one may have been processed.

        It may change the request, or raise to abandon the call.
        """
        self._rpc, self._request, self._rebuild = rpc, request, rebuild
        self._namespace = namespace_of(request)
        self._end, self._is_absolute = deadline
        self._moved_at = 0.0
        self._encoded = request.SerializeToString() if rebuild is None else b""
        self._sent = False
        # Whether an earlier attempt failed without proof that it had no effect.
        self._maybe_processed = False
        self._last_error: BbqError | None = None

    async def run(self) -> Response:
        """Retries until the call succeeds, fails permanently or runs out of time."""
        method = METHODS[type(self._request)]
        retry_window = math.inf if method.idempotent else _retry_window(self._request)
        channel, loop = self._rpc.channel, asyncio.get_running_loop()
        backoff = Backoff()
        # The start of the first attempt that may have been processed.
        uncertain_since = math.inf
        while True:
            started = loop.time()
            try:
                return cast(Response, method.response.FromString(await self._attempt(method.path)))
            except DecodeError:
                error: BbqError = Internal("cannot decode the response")
            except DeadlineExceeded as late:
                # The previous attempt's error is more informative than a timeout.
                error = copy.copy(self._last_error or self._connect_error() or late)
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
                if isinstance(error, ResourceExhausted) and isinstance(self._request, PublishRequest):
                    # An earlier attempt may arrive late, and find room.
                    error.is_unprocessed = not self._maybe_processed
                raise _with_outcome(error, self._request)
            if isinstance(error, Unauthenticated):
                self._rpc.warn(RENEWAL_WARNING, error)
            self._last_error = error
            await channel.sleep(delay)

    def _is_retryable(self, error: BbqError) -> bool:
        return (
            isinstance(error, Unavailable)
            or (error.is_unprocessed and error.retry_after is not None)
            or self._rpc.channel.credentials.may_be_renewed(error)
        )

    def _connect_error(self) -> BbqError | None:
        return None if self._sent else self._rpc.channel.connect_error

    async def _attempt(self, path: str) -> bytes:
        channel = self._rpc.channel
        connection: Connection | None = None
        if self._end <= asyncio.get_running_loop().time():
            raise DeadlineExceeded("the deadline passed before the call was sent", unprocessed=True)
        try:
            async with asyncio.timeout_at(self._end) as timeout:
                connection = await channel.connect()
                if self._rebuild is not None and not self._maybe_processed:
                    self._rebuild()
                    self._encoded = self._request.SerializeToString()
                response = connection.send(path, self._encoded, self._metadata())
                self._sent, self._moved_at = True, asyncio.get_running_loop().time()
                response.on_progress = lambda: self._on_progress(timeout)
                try:
                    message = await response.single_message()
                finally:
                    response.close()
                    channel.update_nodes(response.header(NODES_HEADER))
        except TimeoutError:
            raise DeadlineExceeded("no response before the deadline", unprocessed=not self._sent) from None
        except BbqError as error:
            if connection is None:
                raise
            raise self._rpc._on_error(error, connection, self._namespace) from None
        channel.on_served(self._namespace)
        return message

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        metadata = self._rpc._headers(self._namespace) + _tracing.headers()
        milliseconds = (self._end - asyncio.get_running_loop().time()) * 1000
        # The server cannot postpone a deadline. Without the header, cancelling the call ends it there.
        if self._is_absolute and milliseconds <= GRPC_TIMEOUT_MAX:
            metadata += (("grpc-timeout", f"{max(math.ceil(milliseconds), 1)}m"),)
        return metadata

    def _on_progress(self, timeout: asyncio.Timeout) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._moved_at + PROGRESS_INTERVAL:
            if not self._is_absolute and not timeout.expired():
                self._end += now - self._moved_at
                timeout.reschedule(self._end)
            self._moved_at = self._rpc.moved_at = now

    def deadline_error(self) -> BbqError:
        """The error for one caller whose deadline passes while the shared call continues."""
        cause = self._last_error or self._connect_error()
        error = copy.copy(cause) or DeadlineExceeded("no response before the deadline")
        error.is_unprocessed = not (self._sent or self._maybe_processed)
        return _with_outcome(error, self._request)


class Stream(Generic[Response]):
    """The decoded responses of a server stream."""

    def __init__(
        self,
        rpc: Rpc,
        connection: Connection,
        namespace: str,
        messages: _connection.Response,
        response: type[Response],
    ) -> None:
        self._rpc, self._connection, self._namespace = rpc, connection, namespace
        self._messages, self._response = messages, response

    async def __aiter__(self) -> AsyncIterator[Response]:
        try:
            async for message in self._messages:
                yield self._response.FromString(message)
        except BbqError as error:
            raise self._rpc._on_error(error, self._connection, self._namespace) from None

    def when_moved(self, callback: Callable[[], None]) -> None:
        """Calls `callback` when the client has a better connection. This stream goes on until it is ended."""
        self._messages.when_moved(callback)

    async def aclose(self) -> None:
        """Cancels the stream unless it has ended."""
        self._messages.close()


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
