"""The public classes: `Tasks` declares tasks and runs them, a `Task` enqueues, and a `Job` is one such call.

Invariant: declaring a task reads no profile, opens no connection and starts no thread.
"""

from __future__ import annotations

import functools
import os
import secrets
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from datetime import datetime
from typing import Any, Generic, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, cast, overload

from .. import _json, _waiting, proto
from .._handlers import check_handler, is_async
from .._liveness import LivenessFile, Pulse, touching
from .._native import Hub
from .._telemetry import Telemetry, TelemetryOptions
from ..blocking import Client
from ..client import AsyncClient
from ..errors import BbqError, DeadlineExceeded, FailedPrecondition, Unavailable
from ..jobs import Cancellation, MessageStatus
from ..message import GeneratedId, Message, Seconds, seconds
from ..profile import Profile
from ..worker import CONCURRENCY, GRACE, Worker, concurrency_by_queue
from . import _schedules
from ._definition import Definition, TaskMiddleware, TaskOptions
from ._processes import Processes, ProcessRunner
from ._runner import Runner, ThreadRunner

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")


class EnqueueOptions(TypedDict, total=False):
    """The keyword arguments of `Task.using`. `Message` describes all but `queue`."""

    queue: str
    id: str
    """Default: a random one. An empty id saves the server's record of the job, and so its result."""
    replace: bool
    delay: Seconds | None
    deliver_at: datetime | None
    priority: int
    time_to_live: Seconds | None
    ordering_key: str
    fairness_key: str
    deduplication_id: str
    attributes: dict[str, str]


class JobFailed(Exception):
    """A job has finished without succeeding. `status.state` says how, and `status.last_error` why."""

    def __init__(self, status: MessageStatus) -> None:
        super().__init__(status)
        self.status = status

    def __str__(self) -> str:
        status = self.status
        return f"job {status.id} [{status.kind}] is {status.state}: {status.last_error}".removesuffix(": ")


class ResultLost(Exception):
    """A job has succeeded, but its result was not JSON, exceeded 16 KiB, or found no room on the server."""


class Job(Generic[Result]):
    """One enqueued call. Its methods raise MessageNotFound after the queue's `outcome_retention`.

    Attributes:
        id: With it, `Task.job` finds the job again in any process.
        queue: The name of its queue.
        duplicate: Nothing was stored: an unfinished job has this `id`, or the `deduplication_id` was known.
    """

    def __init__(self, task: Task[..., Result], id: str) -> None:
        self._task, self.id, self.queue, self.duplicate = task, str(id), task.queue, False
        self._creator = _waiting.current_caller()

    def __repr__(self) -> str:
        return f"<job {self.id} [{self._task.name}] of {self.queue}>"

    def status(self) -> MessageStatus:
        """Returns its state, attempts, progress and last error."""
        return self._task._tasks._prompt_client.get_message(self.queue, self.id)

    def cancel(self) -> Cancellation:
        """Removes it if it waits, and asks it to stop if it runs."""
        return self._task._tasks._prompt_client.cancel_message(self.queue, self.id)

    def result(self, timeout: Seconds | None = None) -> Result:
        """Waits through all attempts, and returns the task's value.

        Raises JobFailed, ResultLost, or TimeoutError after `timeout` seconds, which does not cancel the job.
        In a task, it raises Cancelled once that task should stop, and FailedPrecondition for an unfinished job of
        that task's own queue.
        """
        with _waiting.on_behalf_of(self._creator):
            return self._value_of(self._task._tasks.client.wait_for_message(self.queue, self.id, timeout))

    async def status_async(self) -> MessageStatus:
        """Like `status`, under asyncio."""
        return await self._task._tasks._prompt_async_client.get_message(self.queue, self.id)

    async def cancel_async(self) -> Cancellation:
        """Like `cancel`, under asyncio."""
        return await self._task._tasks._prompt_async_client.cancel_message(self.queue, self.id)

    async def result_async(self, timeout: Seconds | None = None) -> Result:
        """Like `result`, under asyncio."""
        client = self._task._tasks.client._client
        return self._value_of(await client.wait_for_message(self.queue, self.id, timeout))

    def _value_of(self, status: MessageStatus) -> Result:
        if status.state != "succeeded":
            raise JobFailed(status)
        if status.result_dropped:
            raise ResultLost(
                f"{self} has succeeded, but its result exceeded 16 KiB or the server had no room"
            )
        try:
            return cast(Result, self._task._definition.codec.decode_result(status.result))
        except ValueError:
            raise ResultLost(
                f"{self} has succeeded, but its result is not JSON: {status.result[:200]!r}"
            ) from None


class Task(Generic[Parameters, Result]):
    """A function that can be enqueued. Create it with `Tasks.task`.

    Attributes:
        name: The `kind` of its messages.
        queue: The queue that `enqueue` publishes to.
    """

    def __init__(self, tasks: Tasks, definition: Definition, options: EnqueueOptions) -> None:
        functools.update_wrapper(self, definition.function, updated=())
        self._tasks, self._definition, self._options = tasks, definition, options
        self.name, self.queue = definition.name, options.get("queue", definition.queue)

    def __call__(self, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Any:
        """Calls the function itself, without a job."""
        return self._definition.function(*args, **kwargs)

    def using(self, **options: Unpack[EnqueueOptions]) -> Task[Parameters, Result]:
        """Returns this task with options for its jobs: `welcome.using(delay=60).enqueue(7)`."""
        _check_options(options, EnqueueOptions)
        return Task(self._tasks, self._definition, {**self._options, **options})

    def message(self, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Message:
        """Returns the call as a message, for `publish_all` or a schedule. Raises like `enqueue`.

        It has an id like an enqueued job, for `Task.job`. So one message is one job, even if a batch has it twice.
        """
        options: dict[str, Any] = {**self._options}
        options.pop("queue", None)
        options["attributes"] = {**_json.CONTENT_TYPE, **options.get("attributes", {})}
        # With `replace`, a missing id is a mistake, which the server reports.
        if "id" not in options and not options.get("replace"):
            # A duplicate is not stored, so a random id would name no job.
            options["id"] = options.get("deduplication_id") or GeneratedId(secrets.token_hex(16))
        return Message(self._definition.codec.encode(args, kwargs), kind=self.name, **options)

    def enqueue(self, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Job[Result]:
        """Returns once the server has stored the call. It does not wait for a database transaction.

        Raises InvalidArgument if the arguments are not JSON or do not fit the function, and otherwise like
        `Client.publish`, at the latest after the `enqueue_timeout`.
        """
        message = self.message(*args, **kwargs)
        if (recorder := self._tasks._recorder) is not None:
            return recorder.publish(self, message)
        job = Job(self, message.id)
        job.duplicate = self._tasks._prompt_client.publish(self.queue, message).duplicate
        return job

    async def enqueue_async(self, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Job[Result]:
        """Like `enqueue`, on the caller's event loop."""
        message = self.message(*args, **kwargs)
        if (recorder := self._tasks._recorder) is not None:
            return await recorder.publish_async(self, message)
        job = Job(self, message.id)
        job.duplicate = (await self._tasks._prompt_async_client.publish(self.queue, message)).duplicate
        return job

    def job(self, id: str) -> Job[Result]:
        """Returns the job with this id in the task's queue, without asking the server."""
        recorder = self._tasks._recorder
        return Job(self, id) if recorder is None else recorder.job(self, id)


class Recorder(Protocol):
    """Takes the server's place in a test."""

    def publish(self, task: Task[..., Result], message: Message) -> Job[Result]: ...

    async def publish_async(self, task: Task[..., Result], message: Message) -> Job[Result]: ...

    def job(self, task: Task[..., Result], id: str) -> Job[Result]: ...


class _Decorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[Parameters, Coroutine[Any, Any, Result]], /
    ) -> Task[Parameters, Result]: ...

    @overload
    def __call__(self, function: Callable[Parameters, Result], /) -> Task[Parameters, Result]: ...


class Tasks:
    """The tasks of an application. It connects on first use.

    Args:
        queue: The queue of the tasks that name none. No other application on the server may use it. There is no
            default, because applications would share that, and run each other's jobs.
        profile: A profile or its path. Default: that of `Profile.find()`.
        enqueue_timeout: The seconds for which `enqueue`, `status` and `cancel` try to reach the server.
            Default: 10, which outlasts an election.
        middleware: Plain functions around each attempt, the first one outermost.
        defaults: Options for the tasks that do not set them, such as `{"attempts": 3}`.
        **telemetry: A logger and OpenTelemetry providers; see `TelemetryOptions`.

    Attributes:
        queues: The queues that the tasks name. A missing one is created on first use, if the token may.
    """

    def __init__(
        self,
        queue: str = "",
        *,
        profile: Profile | str | os.PathLike[str] | None = None,
        enqueue_timeout: Seconds = 10,
        middleware: Sequence[TaskMiddleware] = (),
        defaults: TaskOptions | None = None,
        **telemetry: Unpack[TelemetryOptions],
    ) -> None:
        self._telemetry = Telemetry(telemetry)
        self._profile, self._middleware = profile, tuple(middleware)
        self._defaults: TaskOptions = {"queue": queue, **(defaults or TaskOptions())}
        _check_options(self._defaults, TaskOptions)
        if "cron" in self._defaults:
            raise TypeError("cron cannot be a default; give it to each periodic task")
        self._enqueue_timeout = seconds(enqueue_timeout)
        if not self._enqueue_timeout > 0:
            raise ValueError(f"enqueue_timeout is {enqueue_timeout}; it must be positive")
        for wrapper in self._middleware:
            check_handler(wrapper, "a middleware")
            if is_async(wrapper):
                raise TypeError(
                    "the middleware of tasks must not be async; a plain one wraps async tasks too"
                )
        self.queues: set[str] = set()
        self._definitions: dict[str, Definition] = {}
        self._recorder: Recorder | None = None
        self._client: Client | None = None
        self._name_conflict = ""
        self._has_worked = False

    @property
    def client(self) -> Client:
        """The client that all threads share. Assign another one to use that, as for an `EphemeralServer`."""
        if self._client is None:
            self.client = Client(self._profile, **self._telemetry.options)
        return cast(Client, self._client)

    @client.setter
    def client(self, client: Client) -> None:
        client._client._identity.declared_queues.update(self.queues)
        self._client, self._telemetry = client, client._client._telemetry

    @client.deleter
    def client(self) -> None:
        self._client = None

    @property
    def _prompt_async_client(self) -> AsyncClient:
        return self.client._client.with_deadline(self._enqueue_timeout)

    @property
    def _prompt_client(self) -> Client:
        return self.client.with_deadline(self._enqueue_timeout)

    @overload
    def task(
        self, function: Callable[Parameters, Coroutine[Any, Any, Result]], /
    ) -> Task[Parameters, Result]: ...

    @overload
    def task(self, function: Callable[Parameters, Result], /) -> Task[Parameters, Result]: ...

    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> _Decorator: ...

    def task(self, function: Callable[..., Any] | None = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Declares a task: `@tasks.task`, or `@tasks.task(attempts=3)`. See `TaskOptions`.

        Raises TypeError or ValueError for a bad option. If another task has its name, `work` raises.
        """
        _check_options(options, TaskOptions)
        if function is None:
            return functools.partial(self.task, **options)
        options.setdefault("name", getattr(function, "__name__", ""))
        options = {**self._defaults, **options}
        definition = Definition(function, self._middleware, **options)
        if (first := self._definitions.setdefault(definition.name, definition)) is not definition:
            # A development server or a test may only be loading the module again.
            self._name_conflict = (
                f"two tasks are named {first.name!r}, in {first.function.__module__} and {function.__module__}; "
                "give one of them another `name`"
            )
            if self._has_worked:
                raise ValueError(self._name_conflict)
        self.queues.add(definition.queue)
        if self._client is not None:
            self._client._client._identity.declared_queues.add(definition.queue)
        return Task(self, definition, {})

    def work(
        self,
        *queues: str,
        concurrency: int | Mapping[str, int] = CONCURRENCY,
        grace: float = GRACE,
        processes: Processes | None = None,
        liveness_file: LivenessFile = None,
    ) -> None:
        """Runs the tasks of `queues`, by default of all, until SIGTERM or SIGINT. See `Client.work`.

        `concurrency` is the number of threads for each queue or, with `processes`, of children. The
        `liveness_file` is also touched while the worker waits for its first connection, but not while all
        children of a queue are frozen.

        It first ensures the schedules of the tasks with `cron`. It names those that no task declares any more,
        which `sync_schedules` deletes. Raises FailedPrecondition if two tasks have one name, or if a
        queue delivers at most once, and InvalidArgument or PermissionDenied for a schedule.
        """
        self._check_declarations()
        self._has_worked = True
        counts = concurrency_by_queue(sorted(queues or self.queues), concurrency)
        client = self.client
        pools: list[ProcessRunner] = []

        def is_frozen() -> bool:
            return any(pool.is_frozen() for pool in pools)

        with ExitStack() as stack:
            is_watched = stack.enter_context(
                touching(liveness_file, client._thread, Hub.current(), self._telemetry.log, is_frozen)
            )
            settings = self._prepare(list(counts))

            def fail(error: BbqError) -> None:
                client._thread.call_soon(worker.fail, error)

            runners: dict[str, Runner] = {}
            for queue, count in counts.items():
                delay = seconds(settings[queue].delay)
                if processes is None:
                    threads = ThreadRunner(self._definitions, delay, self._telemetry.log, fail)
                    runners[queue] = stack.enter_context(closing(threads))
                else:
                    pulse = stack.enter_context(closing(Pulse(is_watched=is_watched)))
                    pool = runners[queue] = ProcessRunner(
                        self._definitions, delay, client, processes, count, pulse
                    )
                    pools.append(pool)
                    stack.enter_context(closing(pool)).start()
            handlers = {queue: runner.handle for queue, runner in runners.items()}
            worker = Worker(handlers, None, (), counts, grace, {})
            # Beside the worker, because no job may wait for a mere warning.
            report = _schedules.report_undeclared(client._client, list(counts), dict(self._definitions))
            client._thread.start(report, lambda _: None)
            client._work(worker)

    def sync_schedules(self, *queues: str) -> None:
        """Makes the schedules of `queues`, by default of all, match the tasks with `cron`, and returns.

        It creates and updates schedules as `work` does, and deletes those that no task declares any more. A
        paused schedule stays paused. It needs the grant `manage`, and runs no job, so it suits a deploy script.
        Raises like `work`, and also Unavailable or DeadlineExceeded if the server cannot be reached.
        """
        self._check_declarations()
        names = sorted(queues or self.queues)
        for queue in names:
            self._check_queue(queue)
        for definition in self._definitions.values():
            if definition.queue in names:
                _schedules.ensure(self.client, definition)
        for queue in names:
            _schedules.prune(self.client, queue, self._definitions)
        if not queues:
            _schedules.report_other_queues(self.client, names)

    def _check_declarations(self) -> None:
        if not self._definitions:
            raise FailedPrecondition("no task is declared; import the modules of the tasks first")
        if self._name_conflict:
            raise FailedPrecondition(self._name_conflict)

    def _prepare(self, queues: list[str]) -> dict[str, proto.QueueSettings]:
        """Checks the queues and updates their schedules. Returns the settings of each queue."""
        settings = {queue: self._await_server(self._check_queue, queue) for queue in queues}
        for definition in self._definitions.values():
            if definition.queue in queues:
                definition.fit_to(settings[definition.queue], self._telemetry.log)
                self._await_server(_schedules.ensure, self.client, definition)
        return settings

    def _check_queue(self, queue: str) -> proto.QueueSettings:
        settings: proto.QueueSettings = self.client.call(proto.GetQueueRequest(name=queue)).queue.settings
        if settings.delivery == proto.DELIVERY_MODE_AT_MOST_ONCE:
            raise FailedPrecondition(
                f"the queue {queue} is at-most-once, so it has no attempts, results or hooks; "
                "use another queue for tasks, or a plain handler for this one"
            )
        return settings

    def _await_server(self, step: Callable[..., Result], *arguments: object) -> Result:
        """Repeats a step of a worker's start until the server answers."""
        has_waited = False
        while True:
            try:
                result = step(*arguments)
            except (Unavailable, DeadlineExceeded) as error:
                self._telemetry.log.warning("waiting for the server: %s", error)
                has_waited = True
                time.sleep(1)
            else:
                if has_waited:
                    self._telemetry.log.warning("the server is back")
                return result


def _check_options(given: Iterable[str], known: Any) -> None:
    if unknown := set(given) - known.__annotations__.keys():
        raise TypeError(
            f"unknown option {min(unknown)!r}; the options are {', '.join(known.__annotations__)}"
        )
