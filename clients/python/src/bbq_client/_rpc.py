"""Calls to the server, with deadlines and retries; see "Errors" in docs/reference/protocol.md.

A failed call is repeated until its deadline if the server asks for that, or after a transport failure.

Invariant: a call that may have had an effect is repeated only if it is idempotent.
"""

from __future__ import annotations

import asyncio
import math
import random
import secrets
from typing import Any, NamedTuple

from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from . import _grpc, proto
from ._channel import Channel
from ._credentials import Credentials
from ._grpc import Code, Status
from ._http2 import Connection
from ._namespaces import NAMESPACE_HEADER, namespace_of
from ._status import status_error
from ._telemetry import Telemetry
from .errors import (
    AlreadyExists,
    BbqError,
    Closed,
    DeadlineExceeded,
    MessageNotFound,
    NotFound,
    PermissionDenied,
    Unauthenticated,
)
from .profile import Profile
from .proto import admin_service_pb2, cluster_service_pb2, queue_service_pb2

# The bounds of the backoff, in seconds.
BACKOFF_MIN, BACKOFF_MAX = 0.1, 1.0
# With fewer seconds left than this, a deadline counts as passed.
ATTEMPT_TIME_MIN = 0.02
# The server recognizes a producer's sequence number for 10 minutes. The margin covers transit.
NUMBERED_WINDOW = 9 * 60.0
# Seconds between warnings while the client waits for the server or for a renewed credential.
WARN_EVERY = 10.0
# Lets the server refuse an attempt that arrives after a later one.
_ATTEMPT_HEADER = "bbq-attempt"
# The reasons that say that a node cannot serve any call now.
_OUT_OF_SERVICE = ("NO_LEADER", "DRAINING")
# The calls that are idempotent if NOT_FOUND from a repeat counts as success.
_DELETES = (
    proto.DeleteQueueRequest,
    proto.DeleteTopicRequest,
    proto.DeleteBindingRequest,
    proto.DeleteScheduleRequest,
    proto.RevokeTokenRequest,
)


class Method(NamedTuple):
    path: str
    response: type[Message]
    idempotency: int


# Each RPC has its own request type.
METHODS = {
    GetMessageClass(method.input_type): Method(
        f"/bbq.v1.{service.name}/{method.name}",
        GetMessageClass(method.output_type),
        method.GetOptions().idempotency_level,
    )
    for module in (admin_service_pb2, cluster_service_pb2, queue_service_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


class Backoff:
    """The pauses between the attempts of a call."""

    def __init__(self) -> None:
        self._bound = 0.0

    def next(self, error: BbqError) -> float:
        """Full jitter from 0.1 s to 1 s, plus the server's `retry_after`."""
        is_first, self._bound = not self._bound, min(self._bound * 2 or BACKOFF_MIN, BACKOFF_MAX)
        # A proxy that recycles its connections must not cost a pause.
        if is_first and error._is_transport_failure:
            return 0
        return (error.retry_after or 0) + random.uniform(0, self._bound)


class Rpc:
    """A client's calls on one event loop. Deadlines are times by the loop's clock."""

    def __init__(
        self, profile: Profile, credentials: Credentials, declared_queues: set[str], telemetry: Telemetry
    ) -> None:
        self.profile, self.telemetry = profile, telemetry
        self.declared_queues = declared_queues
        self.channel, self.credentials = Channel(profile, credentials, telemetry.log), credentials
        self.loop = asyncio.get_running_loop()
        self._warn_at = -math.inf

    async def wait_until_connected(self, wait: float) -> None:
        """Connects, with retries for up to `wait` seconds, because the server may still be starting."""
        deadline, backoff = self.loop.time() + wait, Backoff()
        has_waited = False
        while True:
            try:
                # The last attempt runs to its end, so that its error is known.
                await self.channel.connect(math.inf)
                if has_waited:
                    self.telemetry.log.warning("the server is back")
                return
            except BbqError as error:
                left = deadline - self.loop.time()
                if left <= 0 or not self.should_repeat(error):
                    raise
                self.warn("%s; retrying for up to %.0f s", error, wait)
                has_waited = True
                await self.channel.sleep(min(backoff.next(error), left))

    async def probe(self, request: Message, deadline: float) -> Any:
        """Sends a call once. If there is no answer by `deadline`, the connection is given up."""
        connection = await self.channel.connect(deadline)
        try:
            return await Attempt(self, connection, request, deadline).single()
        except DeadlineExceeded:
            self.channel.abandon(connection)
            raise

    def should_repeat(self, error: BbqError) -> bool:
        """Whether a later attempt may succeed. A certificate that has never worked is not waited for."""
        if error._is_transport_failure:
            return self.credentials.were_accepted or not (error._needs_person and error.is_unprocessed)
        return error.retry_after is not None or self.credentials.may_be_renewed(error)

    def warn(self, text: str, *arguments: object) -> None:
        """Logs a warning, unless this client has logged one recently."""
        if (now := self.loop.time()) >= self._warn_at:
            self._warn_at = now + WARN_EVERY
            self.telemetry.log.warning(text, *arguments)


def call_headers(
    rpc: Rpc, node: Profile, request: Message, timeout: float, numbering: str = ""
) -> _grpc.Headers:
    """The headers of one attempt. Thread-safe."""
    headers = _grpc.request_headers(node.scheme, node.authority, METHODS[type(request)].path, timeout)
    metadata = [*rpc.credentials.headers(), *rpc.telemetry.tracing.headers()]
    if namespace := namespace_of(request):
        metadata.append((NAMESPACE_HEADER, namespace))
    if numbering:
        metadata.append((_ATTEMPT_HEADER, numbering))
    return headers + [(name.lower().encode(), value.encode()) for name, value in metadata]


class Attempt:
    """A request that is sent once, and its responses."""

    def __init__(
        self, rpc: Rpc, connection: Connection, request: Message, deadline: float, numbering: str = ""
    ) -> None:
        self._rpc, self._connection, self._deadline = rpc, connection, deadline
        self._method = METHODS[type(request)]
        headers = call_headers(rpc, connection.node, request, deadline - rpc.loop.time(), numbering)
        self._response = connection.start(headers, request.SerializeToString())

    async def single(self) -> Any:
        """The response of a unary call."""
        timer = self._rpc.loop.call_at(self._deadline, self._response.expire)
        try:
            response = await self.next()
            if response is None or await self.next() is not None:
                raise self._on_failure(Status(Code.INTERNAL, "the call did not have exactly one response"))
            return response
        finally:
            timer.cancel()
            self.cancel()

    async def next(self) -> Any:
        """The next response, or None after the last."""
        message = await self._response.read()
        self._rpc.channel.discover(self._response.headers)
        if message is None:
            status = self._response.status
            if status is not None and status.code != Code.OK:
                raise self._on_failure(status)
            return None
        try:
            response = self._method.response.FromString(message)
        except DecodeError:
            raise self._on_failure(Status(Code.INTERNAL, "cannot decode the response")) from None
        self._rpc.credentials.were_accepted = True
        return response

    def cancel(self) -> None:
        """Has no effect once the call has ended."""
        self._response.cancel()

    def give_up(self, why: str) -> None:
        """Ends the call with a transport failure."""
        self._response.end(Status(Code.UNAVAILABLE, why))

    def _on_failure(self, status: Status) -> BbqError:
        """Converts the status, and leaves the connection if another may do better."""
        rpc, connection = self._rpc, self._connection
        if rpc.channel.is_closed:
            return Closed("the client was closed during the call", unprocessed=status.is_refused)
        error = status_error(status, connection.node.address, self._method.path)
        if error._is_transport_failure and self._deadline - rpc.loop.time() < ATTEMPT_TIME_MIN:
            return DeadlineExceeded("no response before the deadline", unprocessed=status.is_refused)
        if error._is_transport_failure or error.reason in _OUT_OF_SERVICE:
            rpc.channel.move_on(connection)
        elif isinstance(error, Unauthenticated) and rpc.credentials.may_be_renewed(error):
            rpc.warn("%s; waiting for the credential's file to be renewed", error)
            rpc.credentials.read_token()
            if rpc.credentials.is_bound_to_connection:
                rpc.channel.abandon(connection)
        return error


class Call:
    """One unary call, across all its attempts. `run` may be called again after it was cancelled."""

    def __init__(self, rpc: Rpc, request: Message, deadline: float) -> None:
        if type(request) not in METHODS:
            raise TypeError(f"{type(request).__name__} is not a request of `bbq_client.proto`")
        self._rpc, self._request, self._deadline = rpc, request, deadline
        self._method = METHODS[type(request)]
        # See "Late attempts" in docs/reference/protocol.md for the calls that need an id.
        is_queue_call = self._method.path.startswith("/bbq.v1.QueueService/")
        needs_id = not is_queue_call or isinstance(request, proto.CancelMessageRequest)
        self._id, self._attempts = secrets.token_hex(16) if needs_id else "", 0
        # The start of the first attempt that may have had an effect.
        self._uncertain_since = math.inf
        # The latest NO_LEADER or DRAINING. At the deadline it says more than a timeout.
        self.outage: BbqError | None = None
        # The error of the latest attempt that was repeated.
        self.previous: BbqError | None = None
        # The error of an attempt on another connection, until `run` has dealt with it.
        self._inherited: BbqError | None = None

    def continue_after(self, error: BbqError, started: float) -> None:
        """Makes `run` go on from a first attempt that somebody else has made."""
        self._inherited = error
        if not error.is_unprocessed:
            self._uncertain_since = started

    @property
    def is_uncertain(self) -> bool:
        return self._uncertain_since < math.inf

    async def run(self) -> Any:
        """Returns the response. The queue of a task behaves as if it had always existed."""
        try:
            return await self._repeat()
        except NotFound as error:
            queue = _queue_of(self._request)
            if error.reason != "QUEUE_NOT_FOUND" or queue not in self._rpc.declared_queues:
                raise
        if isinstance(self._request, proto.GetMessageRequest | proto.CancelMessageRequest):
            problem = f"queue {queue} has no message {self._request.id!r}"
            raise MessageNotFound(problem, reason="MESSAGE_NOT_FOUND")
        try:
            await Call(self._rpc, proto.CreateQueueRequest(name=queue), self._deadline).run()
        except (AlreadyExists, PermissionDenied) as error:
            # A token without the grant leaves the queue missing. A proxy's denial has another remedy.
            if error.reason is None:
                raise
        return await self._repeat()

    async def _repeat(self) -> Any:
        """Repeats the call until it succeeds, fails for good or runs out of time."""
        rpc, backoff = self._rpc, Backoff()
        while True:
            try:
                return await self._attempt()
            except BbqError as error:
                if isinstance(error, NotFound) and isinstance(self._request, _DELETES) and self.is_uncertain:
                    return self._method.response()
                if error.reason in _OUT_OF_SERVICE:
                    self.outage = error.copy()
                elif isinstance(error, DeadlineExceeded) and self.outage is not None:
                    raise self._with_outcome(self.outage) from None
                elif isinstance(error, DeadlineExceeded):
                    error._after(self.previous)
                retry_after = error.retry_after or 0
                left = self._last_moment() - rpc.loop.time() - ATTEMPT_TIME_MIN
                if left <= retry_after or not self._should_repeat(error):
                    raise self._with_outcome(error) from None
                self.previous = error
                # Shortened near the deadline, so that there is time for another attempt.
                pause = min(backoff.next(error), (left + retry_after) / 2)
            await rpc.channel.sleep(pause)

    async def _attempt(self) -> Any:
        if (inherited := self._inherited) is not None:
            self._inherited = None
            raise inherited
        deadline, before = self._last_moment(), self._uncertain_since
        connection = await self._rpc.channel.connect(deadline)
        if (now := self._rpc.loop.time()) >= deadline:
            raise DeadlineExceeded("the deadline passed before the call was sent", unprocessed=True)
        self._uncertain_since = min(before, now)
        self._attempts += 1
        numbering = self._id and f"{self._id}.{self._attempts}"
        try:
            return await Attempt(self._rpc, connection, self._request, deadline, numbering).single()
        except BbqError as error:
            if error.is_unprocessed:
                self._uncertain_since = before
            raise

    def _should_repeat(self, error: BbqError) -> bool:
        return self._rpc.should_repeat(error)

    def _last_moment(self) -> float:
        """Until when an attempt is safe, and within the deadline."""
        if self._method.idempotency != MethodOptions.IDEMPOTENCY_UNKNOWN or isinstance(
            self._request, _DELETES
        ):
            return self._deadline
        window = NUMBERED_WINDOW if getattr(self._request, "producer_id", "") else 0
        return min(self._deadline, self._uncertain_since + window)

    def _with_outcome(self, error: BbqError) -> BbqError:
        """Says whether any of the attempts may have had an effect."""
        error.is_unprocessed = not self.is_uncertain
        if isinstance(self._request, proto.PublishRequest | proto.TransactRequest):
            return error._with_storage_outcome()
        if self.is_uncertain and self._method.idempotency != MethodOptions.NO_SIDE_EFFECTS:
            error._append("it is not known whether the call had an effect")
        return error


def _queue_of(request: Message) -> str:
    """The queue that must exist for a request to succeed, if any."""
    if isinstance(request, proto.CreateScheduleRequest | proto.UpdateScheduleRequest):
        return request.spec.queue
    if isinstance(request, proto.GetQueueRequest):
        return request.name
    if isinstance(request, proto.TransactRequest) and request.publishes:
        return request.publishes[0].queue
    if isinstance(
        request, proto.HeartbeatRequest | proto.AckRequest | proto.NackRequest | proto.ExtendRequest
    ):
        # A consumer must learn that its queue was deleted.
        return ""
    return getattr(request, "queue", "")
