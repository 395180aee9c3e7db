"""Lets a test see the jobs that its code enqueues, and run them, without a server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import copy_context
from typing import Any

from .. import proto
from ..errors import MessageNotFound
from ..jobs import RESULT_BYTES_MAX, Cancellation, MessageStatus, encode_progress, status_of
from ..message import Message, Received, Seconds, to_wire
from ._context import JobContext
from ._definition import Failure
from ._django import run_blocking
from ._registry import Job, Result, Task, Tasks


class RecordedJob(Job[Result]):
    """A job that was enqueued under `record_jobs` or `run_inline`.

    Attributes:
        name: The name of its task.
        args: Its positional arguments, as the task gets them.
        kwargs: Its keyword arguments, likewise.
        message: The message that would have been published, with options such as `delay`.
    """

    def __init__(self, task: Task[..., Result], message: Message) -> None:
        super().__init__(task, message.id)
        self.name, self.message, self._wire = task.name, message, to_wire(message)
        self.args, self.kwargs = task._definition.codec.decode(self._wire.body)
        self._status = proto.MessageStatus(id=self.id, kind=self.name, state=proto.JOB_STATE_READY)

    def run(self) -> None:
        """Runs the task's `attempts`, or else one, in this thread and without delays or a timeout.

        If the last one fails, it calls the hook and raises the task's exception. It also raises a `Snooze`.
        """
        task, status = self._task._definition, self._status
        log = self._task._tasks._telemetry.log
        while not self.status().finished:
            wire = proto.Delivery(message=self._wire, attempt=status.attempts + 1)
            wire.published_at.GetCurrentTime()
            job = JobContext(Received(self.queue, wire), _Lease(status), task.attempts or 1, log)
            # As in a worker, an attempt's context variables end with it.
            context = copy_context()
            outcome = context.run(task.run, job)
            if isinstance(outcome, Failure) and outcome.nack.snooze:
                raise outcome.error
            status.attempts += 1
            if not isinstance(outcome, Failure):
                status.state, status.result = proto.JOB_STATE_SUCCEEDED, outcome or b""
                status.result_dropped = len(status.result) > RESULT_BYTES_MAX
            elif outcome.nack.dead_letter or job.last_attempt:
                status.state, status.last_error = proto.JOB_STATE_DEAD, outcome.nack.reason
                if task.on_failure is not None:
                    context.run(task.run_hook, job, outcome.error)
                raise outcome.error

    async def run_async(self) -> None:
        """Like `run`, but an async task runs on the caller's event loop."""
        await run_blocking(self.run)

    def status(self) -> MessageStatus:
        return status_of(self._status)

    def cancel(self) -> Cancellation:
        if not self.status().finished:
            self._status.state = proto.JOB_STATE_CANCELLED
        return Cancellation("cancelled" if self.status().state == "cancelled" else "too_late", self.status())

    def result(self, timeout: Seconds | None = None) -> Result:
        if not self.status().finished:
            raise TimeoutError(f"{self} is only recorded; call its `run`, or use `run_inline`")
        return self._value_of(self.status())

    async def status_async(self) -> MessageStatus:
        return self.status()

    async def cancel_async(self) -> Cancellation:
        return self.cancel()

    async def result_async(self, timeout: Seconds | None = None) -> Result:
        return self.result()


class _Lease:
    is_cancelled = is_lost = False

    def __init__(self, status: proto.MessageStatus) -> None:
        self._status = status

    def report_progress(self, value: object) -> None:
        self._status.progress = encode_progress(value)


class _Recorder:
    def __init__(self) -> None:
        self.jobs: list[RecordedJob[Any]] = []

    def publish(self, task: Task[..., Result], message: Message) -> RecordedJob[Result]:
        self.jobs.append(job := RecordedJob(task, message))
        return job

    async def publish_async(self, task: Task[..., Result], message: Message) -> RecordedJob[Result]:
        return self.publish(task, message)

    def job(self, task: Task[..., Result], id: str) -> Job[Any]:
        for job in self.jobs[::-1]:
            if (job.queue, job.id) == (task.queue, id):
                return job
        raise MessageNotFound(f"no job {id!r} was enqueued to {task.queue} in this test")

    @contextmanager
    def installed(self, tasks: Tasks) -> Iterator[list[RecordedJob[Any]]]:
        previous, tasks._recorder = tasks._recorder, self
        try:
            yield self.jobs
        finally:
            tasks._recorder = previous


class _InlineRecorder(_Recorder):
    def publish(self, task: Task[..., Result], message: Message) -> RecordedJob[Result]:
        job = super().publish(task, message)
        job.run()
        return job

    async def publish_async(self, task: Task[..., Result], message: Message) -> RecordedJob[Result]:
        job = super().publish(task, message)
        await job.run_async()
        return job


def record_jobs(tasks: Tasks) -> AbstractContextManager[list[RecordedJob[Any]]]:
    """In its `with` block, every `enqueue` only appends to the list that it yields, even a duplicate."""
    return _Recorder().installed(tasks)


def run_inline(tasks: Tasks) -> AbstractContextManager[list[RecordedJob[Any]]]:
    """Like `record_jobs`, but `enqueue` also runs the job, and raises if it fails. See `RecordedJob.run`."""
    return _InlineRecorder().installed(tasks)
