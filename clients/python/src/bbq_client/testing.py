"""Helpers for testing code that uses BBQ. See docs/guides/testing.md.

A `RecordingDelivery` needs no server and records how it is settled. `run_handler` runs a handler on one, as a
worker does. For tasks, there are `record_jobs` and `run_inline`.
`EphemeralServer` starts a real server for integration tests.

Invariant: nothing here reads BBQ_URL, BBQ_PROFILE or the credential variables, so a test cannot reach
production.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal, TypedDict, Unpack

from . import _process, proto
from ._handling import Handler, Handling, Middleware, steps_of
from ._native import Hub
from ._stub import Ack, QueueStub
from ._telemetry import Telemetry
from ._threads import Bridge, HandlerThreads, shared_loop
from .blocking import Client
from .client import DEADLINE
from .delivery import AsyncDelivery, Delivery, Settler
from .message import Message, Received, seconds, to_wire
from .profile import Profile
from .tasks._testing import RecordedJob, record_jobs, run_inline

__all__ = [
    "AsyncRecordingDelivery",
    "EphemeralServer",
    "Outcome",
    "Publication",
    "RecordedJob",
    "RecordingDelivery",
    "record_jobs",
    "run_handler",
    "run_handler_async",
    "run_inline",
]

# The lease of a built delivery, in seconds.
LEASE = 30
# Seconds that a server gets to stop before it is killed.
STOP_TIMEOUT = 30.0


class Publication(Received):
    """A message of `ack_and_publish` or `ack_and_publish_to_topic`, with `body`, `attributes` and `json`.

    Either `queue` is set, or `topic` and `routing_key` are. The others are empty.
    """

    def __init__(self, request: proto.PublishRequest, message: proto.Message) -> None:
        super().__init__(request.queue, proto.Delivery(message=message))
        self.topic, self.routing_key = request.topic, request.routing_key

    def __repr__(self) -> str:
        return f"<message to {self.queue or self.topic}: {self.body[:40]!r}>"


@dataclass
class Outcome:
    """How a delivery was settled.

    Attributes:
        kind: The first settlement, which is the one that counts.
        reason: That of a nack or a dead letter.
        delay: That of a nack or a snooze, in seconds. None: the queue's backoff.
        published: The messages that were published with the ack.
        extensions: The seconds of each `extend`.
        result: The encoded result of the ack. Only a message with an id has one.
        progress: The latest encoded progress. Only a message with an id has one.
        error: After `run_handler`, the exception that ended the handler or its middleware.
    """

    kind: Literal["unsettled", "acked", "nacked", "snoozed", "dead_lettered"] = "unsettled"
    reason: str = ""
    delay: float | None = None
    published: list[Publication] = field(default_factory=list)
    extensions: list[float] = field(default_factory=list)
    error: BaseException | None = None
    result: bytes = b""
    progress: bytes = b""


class DeliveryOptions(TypedDict, total=False):
    """The properties of a built delivery."""

    queue: str
    """The name of its queue. Default: "test"."""
    sequence: int
    """Its number in the queue. Default: 1."""
    attempt: int
    """The number of this attempt. Default: 1."""
    last_attempt: bool
    """Whether the queue allows no further attempt. Default: False."""
    attributes: dict[str, str]
    """Added to those of the message."""


class _Recorder(QueueStub):
    """Stands in for the server, and accepts everything."""

    def __init__(self) -> None:
        self.timeout, self.process, self.outcome = DEADLINE, _process.current(), Outcome()
        self.telemetry = Telemetry({})

    async def ack_and_publish(
        self, queue: str, ack: Ack, publish: proto.PublishRequest
    ) -> Sequence[proto.PublishResult]:
        self.outcome.kind = "acked"
        self.outcome.result = ack.result
        self.outcome.published = [Publication(publish, message) for message in publish.messages]
        return [proto.PublishResult() for _ in publish.messages]

    async def call(self, request: Any, timeout: float) -> proto.ExtendResponse:
        """A delivery uses this only to extend its lease."""
        self.outcome.extensions.append(seconds(request.lease_duration))
        return proto.ExtendResponse()


class _RecordingSettler(Settler):
    stub: _Recorder

    def settle(self, delivery: AsyncDelivery) -> None:
        outcome, nack = self.stub.outcome, delivery._nack
        if nack is None:
            outcome.kind = "acked"
            outcome.result = delivery._result
        else:
            outcome.kind = "dead_lettered" if nack.dead_letter else "snoozed" if nack.snooze else "nacked"
            outcome.reason, outcome.delay = nack.reason, None if nack.delay is None else seconds(nack.delay)
        delivery._resolve(None)

    def report_progress(self, delivery: AsyncDelivery) -> None:
        self.stub.outcome.progress = delivery._take_progress()


class AsyncRecordingDelivery(AsyncDelivery):
    """An `AsyncDelivery` of `message` that records its `outcome` instead of calling a server."""

    def __init__(self, message: Message | bytes | str = b"", **options: Unpack[DeliveryOptions]) -> None:
        if unknown := options.keys() - DeliveryOptions.__annotations__.keys():
            known = ", ".join(DeliveryOptions.__annotations__)
            raise TypeError(f"unknown option {min(unknown)!r}; the options are {known}")
        wire = proto.Delivery(
            receipt="receipt",
            sequence=options.get("sequence", 1),
            attempt=options.get("attempt", 1),
            last_attempt=options.get("last_attempt", False),
            message=to_wire(message),
        )
        wire.message.attributes.update(options.get("attributes", {}))
        wire.published_at.GetCurrentTime()
        wire.lease_expires_at.FromSeconds(int(time.time()) + LEASE)
        recorder = _Recorder()
        super().__init__(options.get("queue", "test"), wire, _RecordingSettler(recorder))
        self.outcome = recorder.outcome


class RecordingDelivery(Delivery):
    """A blocking `Delivery` of `message` that records its `outcome` instead of calling a server."""

    def __init__(self, message: Message | bytes | str = b"", **options: Unpack[DeliveryOptions]) -> None:
        self._recording = AsyncRecordingDelivery(message, **options)
        super().__init__(self._recording, shared_loop(__name__))

    @property
    def outcome(self) -> Outcome:
        """How it has been settled so far."""
        # An `ack_later` may still be on its way to the event loop.
        self._bridge.run(asyncio.sleep(0))
        return self._recording.outcome


def run_handler(
    handler: Handler,
    delivery: RecordingDelivery | AsyncRecordingDelivery,
    *,
    middleware: Sequence[Middleware] = (),
) -> Outcome:
    """Runs a handler of any kind on a delivery, with the worker's own code, and returns the outcome."""
    thread = shared_loop(__name__)
    return thread.run(_handle(handler, delivery, middleware, HandlerThreads(thread, Hub.current())))


async def run_handler_async(
    handler: Handler,
    delivery: RecordingDelivery | AsyncRecordingDelivery,
    *,
    middleware: Sequence[Middleware] = (),
) -> Outcome:
    """Like `run_handler`, but an async handler runs on the caller's event loop."""
    threads = HandlerThreads(Bridge(asyncio.get_running_loop()), None)
    return await _handle(handler, delivery, middleware, threads)


async def _handle(
    handler: Handler,
    delivery: RecordingDelivery | AsyncRecordingDelivery,
    middleware: Sequence[Middleware],
    threads: HandlerThreads,
) -> Outcome:
    job = delivery._recording if isinstance(delivery, RecordingDelivery) else delivery
    handling = Handling(steps_of(handler, middleware), job, threads)

    async def run() -> None:
        job.outcome.error = await handling.run()

    task = asyncio.create_task(run())
    try:
        # Not `await task`, because the handler may have cancelled it.
        await asyncio.wait([task])
    except asyncio.CancelledError:
        job._cancel("the test was cancelled")
        raise
    finally:
        threads.stop()
    if not task.cancelled():
        task.result()
    return job.outcome


class EphemeralServer:
    """A real server with a temporary directory and a free port. End it with `close` or a `with` block.

    It runs `binary`, else the program in BBQ_BINARY, else `bbq` on the PATH. Raises FileNotFoundError if
    there is none, and RuntimeError if it does not start. The server also ends when this process does.

    Attributes:
        url: The server's address, https://127.0.0.1:PORT.
        profile: An administrator's profile, for `Client.connect` and `AsyncClient.connect`.
        profile_path: The file of that profile, for other processes.
        pid: The server's process id.
    """

    def __init__(self, binary: str | os.PathLike[str] | None = None) -> None:
        name = binary or os.environ.get("BBQ_BINARY", "").strip() or "bbq"
        if (program := shutil.which(name)) is None:
            raise FileNotFoundError(
                f"cannot find the server {name}; put `bbq` on the PATH, or set BBQ_BINARY to its path"
            )
        self._owner = _process.current()
        self._process = subprocess.Popen(
            [program, "serve", "--ephemeral"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={name: value for name, value in os.environ.items() if not name.startswith("BBQ_")},
        )
        self.pid = self._process.pid
        assert self._process.stdout is not None
        try:
            if not (line := self._process.stdout.readline()):
                code = self._process.wait()
                raise RuntimeError(f"`{program} serve --ephemeral` exited with {code}; see standard error")
            ready = json.loads(line)
            self.url: str = ready["url"]
            self.profile_path: str = ready["profile"]
            self.profile = Profile.load(self.profile_path)
        except BaseException:
            self.close()
            raise

    @cached_property
    def client(self) -> Client:
        """A connected client, which `close` closes."""
        return Client.connect(self.profile)

    def close(self) -> None:
        """Stops the server, and waits until it has deleted its directory. Has no effect in a forked child."""
        if self._owner.is_inherited:
            return
        try:
            if "client" in vars(self):
                self.client.close()
        finally:
            # Leaving the block closes the standard input, but a forked child may keep that open.
            with self._process as process:
                process.terminate()
                try:
                    process.wait(STOP_TIMEOUT)
                except subprocess.TimeoutExpired:
                    process.kill()

    def __enter__(self) -> EphemeralServer:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()
