"""Enqueues Django's tasks as messages with an id, and reads their results from the server.

The body is JSON: `task` (the dotted path), `args`, `kwargs`, `priority` and `run_after`. The kind is the path
too, but only for display, because it may be shortened.

A result's id is its message's id: QUEUE-TASK-PRIORITY-RANDOM, in hex. Django allows fewer than 64 characters,
so the queue and the task are digests of their names. An id often comes from a URL, and this way it can name
only a configured queue and a declared task.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import math
import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TASK_MAX_PRIORITY, TASK_MIN_PRIORITY
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils import timezone
from django.utils.module_loading import module_has_submodule

from ..blocking import Client
from ..errors import NotFound, PermissionDenied
from ..message import Message
from .results import Result, new_result, result_of, update

DEFAULT_OPTIONS: dict[str, Any] = {
    "PROFILE": None,
    "QUEUE_PREFIX": "django.",
    "RETRY_ON": ("django.db.OperationalError", "django.db.InterfaceError"),
    "TASK_MODULES": (),
}
# The server's limit.
_KIND_BYTES_MAX = 128
_RESULT_ID = re.compile(r"([0-9a-f]{12})-([0-9a-f]{12})-([0-9a-f]{2})-[0-9a-f]{32}")

# The tasks that this process has declared, by the digest of their path.
_tasks: dict[str, Task] = {}


class BbqBackend(BaseTaskBackend):
    """The BACKEND of an entry in the setting TASKS. Its calls raise `BbqError` if the server cannot answer.

    OPTIONS:
        PROFILE: The path of a profile. Default: that of `Profile.find()`.
        QUEUE_PREFIX: Precedes a name in QUEUES to form that of the BBQ queue. Default: "django.".
        RETRY_ON: The dotted paths of the exceptions after which a task is retried. Default: Django's
            OperationalError and InterfaceError, which a lost database connection raises.
        TASK_MODULES: The dotted paths of the modules that declare tasks, besides each app's `tasks`.
            Default: none.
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
        if isinstance(self.options["TASK_MODULES"], str):
            raise ImproperlyConfigured(f"TASK_MODULES of TASKS[{alias!r}] is a string; make it a list")

    @property
    def client(self) -> Client:
        """The client that all threads share. It connects on first use."""
        return _connect(self.options["PROFILE"])

    def bbq_queue(self, queue_name: str) -> str:
        """The name of the BBQ queue for a name in QUEUES."""
        return f"{self.options['QUEUE_PREFIX']}{queue_name}"

    def create_queue(self, queue_name: str) -> None:
        """Creates the BBQ queue, unless it exists or the token may not. Changes no settings."""
        with suppress(PermissionDenied):
            self.client.ensure_queue(self.bbq_queue(queue_name))

    def validate_task(self, task: Task) -> None:
        """Django calls this for each task that is declared."""
        super().validate_task(task)
        _tasks[_digest(task.module_path)] = task

    def import_tasks(self) -> None:
        """Imports each app's `tasks` and the TASK_MODULES, and registers their tasks."""
        with_tasks = [app for app in apps.get_app_configs() if module_has_submodule(app.module, "tasks")]
        for name in [*(f"{app.name}.tasks" for app in with_tasks), *self.options["TASK_MODULES"]]:
            # `validate_task` misses a task of another backend, which `using(backend=...)` can send here.
            for value in list(vars(import_module(name)).values()):
                # `isinstance` would evaluate Django's lazy objects.
                if issubclass(type(value), Task):
                    _tasks.setdefault(_digest(value.module_path), value)

    def registered_task(self, path: str) -> Task:
        """Returns the task with this dotted path, or raises LookupError. Imports nothing."""
        if (task := _tasks.get(_digest(path))) is None:
            raise LookupError(
                f"this worker has no task {path!r}; declare it with @task in an app's `tasks` module, "
                f"or add its module to TASKS[{self.alias!r}]['OPTIONS']['TASK_MODULES']"
            )
        return task

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Result:
        """Returns once the server has stored the task. It does not wait for a database transaction."""
        self.validate_task(task)
        priority = int(task.priority) - TASK_MIN_PRIORITY
        id = f"{_digest(task.queue_name)}-{_digest(task.module_path)}-{priority:02x}-{secrets.token_hex(16)}"
        result = new_result(task, id, args, kwargs)
        queue, message = self.bbq_queue(task.queue_name), _message_for(result)
        try:
            self.client.publish(queue, message)
        except NotFound:
            self.create_queue(task.queue_name)
            self.client.publish(queue, message)
        update(result, enqueued_at=timezone.now())
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Result:
        """Returns a result whose `args` and `kwargs` are None, because the server does not keep them.

        Raises TaskResultDoesNotExist if the id is unknown, or older than the queue's `outcome_retention`.
        """
        task = self._task_of(result_id)
        try:
            return result_of(task, self.client.get_message(self.bbq_queue(task.queue_name), result_id))
        except NotFound:
            raise TaskResultDoesNotExist(result_id) from None

    def _task_of(self, result_id: str) -> Task:
        if not (match := _RESULT_ID.fullmatch(result_id)):
            raise TaskResultDoesNotExist(result_id)
        queue_name = next((name for name in self.queues if _digest(name) == match[1]), None)
        priority = int(match[3], 16) + TASK_MIN_PRIORITY
        if match[2] not in _tasks:
            self.import_tasks()
        if queue_name is None or priority > TASK_MAX_PRIORITY or match[2] not in _tasks:
            raise TaskResultDoesNotExist(f"{result_id} names no queue and task that this process knows")
        return dataclasses.replace(
            _tasks[match[2]], backend=self.alias, queue_name=queue_name, priority=priority, run_after=None
        )


@functools.cache
def _connect(profile: str | None) -> Client:
    """Django creates a backend for each thread, and they should not have a connection each."""
    return Client.connect(profile)


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:12]


def _message_for(result: Result) -> Message:
    task = result.task
    run_after = task.run_after
    if run_after is not None and timezone.is_naive(run_after):
        run_after = timezone.make_aware(run_after)
    body = {
        "task": task.module_path,
        "args": result.args,
        "kwargs": result.kwargs,
        "priority": int(task.priority),
        "run_after": run_after,
    }
    return Message.json(
        body,
        kind=_kind_for(task.module_path),
        priority=_bbq_priority(task.priority),
        id=result.id,
        deliver_at=run_after,
    )


def _kind_for(path: str) -> str:
    """A path that is too long keeps its end, behind a digest that tells it from others with that end."""
    encoded = path.encode()
    if len(encoded) <= _KIND_BYTES_MAX:
        return path
    prefix = f"{_digest(path)}..."
    return prefix + encoded[len(prefix) - _KIND_BYTES_MAX :].decode(errors="ignore")


def _bbq_priority(priority: int) -> int:
    """Maps -100..-1 to 0..3, 0 to 4, and 1..100 to 5..9."""
    return 4 + (math.ceil(priority / 20) if priority > 0 else math.floor(priority / 25))
