"""Declares Django's tasks as those of `bbq_client.tasks`, and adds Django's signals and results.

A message's kind is the task's dotted path. Its attributes `django-priority` and `django-run-after` are optional.
A result's id is its message's id: QUEUE-PRIORITY-RANDOM, in hex. Django allows fewer than 64 characters, so
the queue is a digest of its name.

Invariant: an id or a message selects among the configured queues and declared tasks, and never names an import.
"""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
import math
import re
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from importlib import import_module
from typing import Any, cast

from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskContext, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TASK_MAX_PRIORITY, TASK_MIN_PRIORITY
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string, module_has_submodule

from .. import _json, _process
from .._handlers import may_hold_work
from ..blocking import Client
from ..errors import NotFound
from ..jobs import MessageStatus
from ..tasks import JobContext, Tasks, current_job
from ..tasks import Task as BbqTask
from ..tasks._codec import outer_signature
from ..tasks._definition import NAME_BYTES_MAX, Failure, wait_for
from .results import Result, as_configured, error_of, new_result, result_of, update

DEFAULT_OPTIONS: dict[str, Any] = {
    "CRON": {},
    "ENQUEUE_TIMEOUT": 10,
    "MIDDLEWARE": (),
    "PROFILE": None,
    "QUEUE_PREFIX": None,
    "RETRY_ON": ("django.db.OperationalError", "django.db.InterfaceError"),
    "TASK_MODULES": (),
    "TIMEOUT": None,
}
_RESULT_ID = re.compile(r"([0-9a-f]{12})-([0-9a-f]{2})-[0-9a-f]{32}")

# Django's tasks in this process, by kind.
_django_tasks: dict[str, Task] = {}
# Django creates a backend for each thread. Those with one configuration share a `Tasks` and its tasks by kind.
_shared: dict[str, tuple[Tasks, dict[str, BbqTask[..., Any]]]] = {}
_declaring = threading.Lock()
# The receipt and the result of this thread's latest attempt, so that both of its signals get the same object.
_attempt: ContextVar[tuple[object, Result | None]] = ContextVar("bbq_attempt", default=(None, None))


class BbqBackend(BaseTaskBackend):
    """The BACKEND of an entry in the setting TASKS. Its calls raise `BbqError` if the server cannot answer.

    OPTIONS:
        CRON: A cron expression in TIME_ZONE for each periodic task, by its dotted path. Default: none.
        ENQUEUE_TIMEOUT: The seconds for which `enqueue` and `get_result` try to reach the server. Default: 10.
        MIDDLEWARE: The dotted paths of functions around each attempt; see `Tasks`. Default: none.
        PROFILE: The path of a profile. Default: that of `Profile.find()`.
        QUEUE_PREFIX: Precedes a name in QUEUES to form that of the BBQ queue, such as "shop.". Required,
            because sites with one prefix would run each other's tasks.
        RETRY_ON: The dotted paths of the exceptions after which a task is retried. Default: Django's
            OperationalError and InterfaceError, which a lost database connection raises.
        TASK_MODULES: The dotted paths of the modules that declare tasks, besides each app's `tasks`.
            Default: none.
        TIMEOUT: The seconds after which an attempt fails with `TaskTimeout`, and is retried. Default: none.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        if not self.queues:
            raise ImproperlyConfigured(f"TASKS[{alias!r}] has empty QUEUES; list the queues that tasks use")
        if unknown := params.get("OPTIONS", {}).keys() - DEFAULT_OPTIONS.keys():
            known = ", ".join(DEFAULT_OPTIONS)
            raise ImproperlyConfigured(f"TASKS[{alias!r}] has no option {min(unknown)!r}; there are {known}")
        self.options = {**DEFAULT_OPTIONS, **params.get("OPTIONS", {})}
        if not isinstance(self.options["QUEUE_PREFIX"], str):
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}] needs a prefix for its queues that no other site on the server uses; "
                'add "OPTIONS": {"QUEUE_PREFIX": "shop."}'
            )
        for name in ("MIDDLEWARE", "TASK_MODULES"):
            if isinstance(self.options[name], str):
                raise ImproperlyConfigured(f"{name} of TASKS[{alias!r}] is a string; make it a list")
        middleware = [partial(_call_middleware, path) for path in self.options["MIDDLEWARE"]]
        tasks = Tasks(
            middleware=middleware,
            profile=self.options["PROFILE"],
            enqueue_timeout=self.options["ENQUEUE_TIMEOUT"],
        )
        tasks.queues.update(map(self.bbq_queue, self.queues))
        self._tasks, self._declared = _shared.setdefault(repr((alias, params)), (tasks, {}))

    @property
    def client(self) -> Client:
        """The client that all threads share. It connects on first use."""
        return self._tasks.client

    def bbq_queue(self, queue_name: str) -> str:
        """The name of the BBQ queue for a name in QUEUES."""
        return f"{self.options['QUEUE_PREFIX']}{queue_name}"

    def validate_task(self, task: Task) -> None:
        """Django calls this for each task that is declared."""
        super().validate_task(task)
        # `using` calls this too, but a schedule belongs to the queue that the task declares.
        kind = _kind_for(task.module_path)
        if kind not in _django_tasks or _django_tasks[kind].func is not task.func:
            _django_tasks[kind] = task

    def load_tasks(self) -> Tasks:
        """Imports each app's `tasks` and the TASK_MODULES, and returns all tasks for a worker."""
        with_tasks = [app for app in apps.get_app_configs() if module_has_submodule(app.module, "tasks")]
        for name in [*(f"{app.name}.tasks" for app in with_tasks), *self.options["TASK_MODULES"]]:
            # `validate_task` misses a task of another backend, which `using(backend=...)` can send here.
            for value in list(vars(import_module(name)).values()):
                # `isinstance` would evaluate Django's lazy objects.
                if issubclass(type(value), Task):
                    _django_tasks.setdefault(_kind_for(value.module_path), value)
        for task in list(_django_tasks.values()):
            self._declare(task)
        for path in self.options["MIDDLEWARE"]:
            import_string(path)
        for path in self.options["CRON"]:
            if _kind_for(path) not in _django_tasks:
                raise ImproperlyConfigured(
                    f"CRON names no known task {path!r}; add its module to TASK_MODULES"
                )
        return self._tasks

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Result:
        """Returns once the server has stored the task. It does not wait for a database transaction."""
        result, enqueueable = self._prepare(task, args, kwargs)
        enqueueable.enqueue(*result.args, **result.kwargs)
        update(result, enqueued_at=timezone.now())
        task_enqueued.send(type(self), task_result=result)
        return result

    async def aenqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Result:
        """Like `enqueue`, on the caller's event loop."""
        result, enqueueable = self._prepare(task, args, kwargs)
        await enqueueable.enqueue_async(*result.args, **result.kwargs)
        update(result, enqueued_at=timezone.now())
        await task_enqueued.asend(type(self), task_result=result)
        return result

    def _prepare(
        self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[Result, BbqTask[..., Any]]:
        self.validate_task(task)
        priority = int(task.priority) - TASK_MIN_PRIORITY
        id = f"{_digest(task.queue_name)}-{priority:02x}-{secrets.token_hex(16)}"
        result = new_result(task, id, args, kwargs)
        attributes, run_after = {"django-priority": str(int(task.priority))}, task.run_after
        if run_after is not None:
            run_after = timezone.make_aware(run_after) if timezone.is_naive(run_after) else run_after
            attributes["django-run-after"] = run_after.isoformat()
        return result, self._declare(task).using(
            queue=self.bbq_queue(task.queue_name),
            id=id,
            priority=_bbq_priority(task.priority),
            deliver_at=run_after,
            attributes=attributes,
        )

    def get_result(self, result_id: str) -> Result:
        """Returns a result whose `args` and `kwargs` are None, because the server does not keep them.

        Raises TaskResultDoesNotExist if the id is unknown, or older than the queue's `outcome_retention`.
        """
        queue_name, priority = self._parse_id(result_id)
        try:
            status = self._tasks._prompt_client.get_message(self.bbq_queue(queue_name), result_id)
        except NotFound:
            raise TaskResultDoesNotExist(result_id) from None
        if status.kind not in _django_tasks:
            self.load_tasks()
        return self._result_of(status, queue_name, priority)

    async def aget_result(self, result_id: str) -> Result:
        """Like `get_result`, on the caller's event loop."""
        queue_name, priority = self._parse_id(result_id)
        try:
            status = await self._tasks._prompt_async_client.get_message(self.bbq_queue(queue_name), result_id)
        except NotFound:
            raise TaskResultDoesNotExist(result_id) from None
        if status.kind not in _django_tasks:
            await sync_to_async(self.load_tasks)()
        return self._result_of(status, queue_name, priority)

    def _parse_id(self, result_id: str) -> tuple[str, int]:
        """Returns the name of its queue, and its priority."""
        if not (match := _RESULT_ID.fullmatch(result_id)):
            raise TaskResultDoesNotExist(result_id)
        queue_name = next((name for name in self.queues if _digest(name) == match[1]), None)
        priority = int(match[2], 16) + TASK_MIN_PRIORITY
        if queue_name is None or priority > TASK_MAX_PRIORITY:
            raise TaskResultDoesNotExist(result_id)
        return queue_name, priority

    def _result_of(self, status: MessageStatus, queue_name: str, priority: int) -> Result:
        if status.kind not in _django_tasks:
            raise TaskResultDoesNotExist(f"no task {status.kind!r} is known; add its module to TASK_MODULES")
        return result_of(self._django_task(status.kind, queue_name, priority, None), status)

    def _django_task(self, kind: str, queue: str, priority: int, run_after: datetime | None) -> Task:
        return dataclasses.replace(
            _django_tasks[kind], backend=self.alias, queue_name=queue, priority=priority, run_after=run_after
        )

    def _declare(self, task: Task) -> BbqTask[..., Any]:
        """Not part of `validate_task`, because RETRY_ON may name a class of the module that is being imported."""
        kind, retry_on = _kind_for(task.module_path), tuple(map(import_string, self.options["RETRY_ON"]))
        task = _django_tasks[kind]
        # A task of another backend may name a queue that this one lacks.
        queue_name = task.queue_name if task.queue_name in self.queues else min(self.queues)
        with _declaring:
            if kind not in self._declared:
                self._declared[kind] = self._tasks.task(
                    name=kind,
                    queue=self.bbq_queue(queue_name),
                    timeout=self.options["TIMEOUT"],
                    retry_on=retry_on,
                    on_failure=self._on_failure,
                    cron=self.options["CRON"].get(task.module_path),
                    time_zone=settings.TIME_ZONE or "UTC",
                )(_with_parameters_of(task, self._run))
                self._declared[kind]._definition.cron_priority = _bbq_priority(task.priority)
            return self._declared[kind]

    def _run(self, /, *args: Any, **kwargs: Any) -> Any:
        job = current_job()
        result = self._running_result(job)
        task_started.send_robust(type(self), task_result=result)
        context = [TaskContext(task_result=result)] if result.task.takes_context else []
        value = result.task.func(*context, *args, **kwargs)
        if may_hold_work(value):
            value = wait_for(value, job)
        try:
            stored = value = _json.decode(_json.encode(normalize_json(value)), object)
        except Exception:
            # The job succeeds, and the worker logs that its result is not JSON.
            stored = object()
        # An attempt fails if it returns after its timeout.
        if job._timeout is None:
            self._finish(result, status=TaskResultStatus.SUCCESSFUL, _return_value=value)
        return stored

    def _on_failure(self, job: JobContext, error: BaseException) -> None:
        errors = [error_of(Failure.of(error).nack.reason)]
        self._finish(self._running_result(job), status=TaskResultStatus.FAILED, errors=errors)

    def _finish(self, result: Result, **fields: object) -> None:
        update(result, finished_at=timezone.now(), **fields)
        task_finished.send_robust(type(self), task_result=result)

    def _running_result(self, job: JobContext) -> Result:
        receipt, result = _attempt.get()
        if result is not None and receipt == job.receipt:
            return result
        run_after = job.attributes.get("django-run-after")
        task = self._django_task(
            job.kind,
            job.queue.removeprefix(self.options["QUEUE_PREFIX"]),
            int(job.attributes.get("django-priority", 0)),
            as_configured(datetime.fromisoformat(run_after)) if run_after else None,
        )
        result, now = new_result(task, job.id, job.args, job.kwargs), timezone.now()
        update(
            result,
            status=TaskResultStatus.RUNNING,
            enqueued_at=as_configured(job.published_at),
            started_at=now,
            last_attempted_at=now,
            worker_ids=[""] * (job.attempt - 1) + [_process.consumer_name()],
        )
        _attempt.set((job.receipt, result))
        return result


def _call_middleware(path: str, job: JobContext, run: Callable[[], Any]) -> object:
    """Imports it late, because its module may declare tasks, and that creates the backend."""
    return import_string(path)(job, run)


def _with_parameters_of(task: Task, run: Callable[..., Any]) -> Callable[..., Any]:
    """Lets a worker check a call against the task. Django converts no arguments, so there are no annotations."""
    function = partial(task.func, None) if task.takes_context else task.func
    parameters = outer_signature(function).parameters.values()
    wrapper: Any = partial(run)
    wrapper.__signature__ = inspect.Signature([each.replace(annotation=each.empty) for each in parameters])
    wrapper.__wrapped__ = task.func
    return cast(Callable[..., Any], wrapper)


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:12]


def _kind_for(path: str) -> str:
    """A path that is too long keeps its end, behind a digest that tells it from others with that end."""
    encoded = path.encode()
    if len(encoded) <= NAME_BYTES_MAX:
        return path
    prefix = f"{_digest(path)}..."
    return prefix + encoded[len(prefix) - NAME_BYTES_MAX :].decode(errors="ignore")


def _bbq_priority(priority: int) -> int:
    """Maps -100..-1 to 0..3, 0 to 4, and 1..100 to 5..9."""
    return 4 + (math.ceil(priority / 20) if priority > 0 else math.floor(priority / 25))
