"""Converts between Django's task results and the outcomes of messages.

An outcome has no body, so a result that is made from one has no arguments. Its result is the return value as
JSON, and its error starts with the exception's class.
"""

from __future__ import annotations

import builtins
import json
import re
import sys
from datetime import datetime
from enum import Enum
from inspect import getattr_static
from typing import Any, cast

from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.utils import timezone

from ..jobs import MessageStatus
from ..tasks import IncompatibleCall, TaskCrashed, TaskTimeout

_CLASS_NAME = re.compile(r"(\w+(?:\.[\w<>]+)*)(?:: |\n|$)")
# The paths of the classes that a reason names without their module.
_UNQUALIFIED = {
    kind.__name__: f"bbq_client.tasks.{kind.__name__}"
    for kind in (IncompatibleCall, TaskCrashed, TaskTimeout)
} | {name: f"builtins.{name}" for name in vars(builtins) if name[0].isupper()}


class TaskAborted(Exception):
    """Stands for a failure that the task did not raise, such as a lost worker or a cancelled message."""


class _Error(TaskError):
    """Any consumer of the queue can write the class's path, so it is not imported as Django would."""

    __slots__ = ()

    @property
    def exception_class(self) -> type[BaseException]:
        """Raises ValueError unless the path names an exception in a module that is already imported."""
        module, _, name = self.exception_class_path.rpartition(".")
        # `getattr` and `isinstance` could make a lazy module or object import something.
        found: Any = getattr_static(sys.modules.get(module), name, None)
        if issubclass(type(found), type) and issubclass(found, BaseException):
            return cast(type[BaseException], found)
        raise ValueError(
            f"{self.exception_class_path!r} is not an exception that this process has imported; "
            "import its module, or use `exception_class_path`"
        )


class _Value(Enum):
    NOT_KEPT = "not kept"


class Result(TaskResult):
    """A task result that does not pass off a lost return value as None."""

    __slots__ = ()

    @property
    def return_value(self) -> Any:
        """Also raises ValueError if the task has succeeded, but its return value was not kept."""
        if (value := super().return_value) is _Value.NOT_KEPT:
            raise ValueError("the return value was not kept: it was not JSON, exceeded 16 KiB or had no room")
        return value


def new_result(task: Task, id: str, args: Any, kwargs: Any) -> Result:
    """A result that is READY, and has no times."""
    return Result(
        task=task,
        id=id,
        status=TaskResultStatus.READY,
        enqueued_at=None,
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def update(result: Result, **fields: object) -> None:
    """Sets fields although the class is frozen, as `TaskResult.refresh` does."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def result_of(task: Task, status: MessageStatus) -> Result:
    result = new_result(task, status.id, None, None)
    update(
        result,
        enqueued_at=as_configured(status.published_at),
        started_at=as_configured(status.started_at),
        last_attempted_at=as_configured(status.started_at),
        finished_at=as_configured(status.finished_at),
        # Django counts the attempts by this list. An outcome does not name its workers.
        worker_ids=[""] * status.attempts,
    )
    # Waiting for another worker is no failure.
    if status.last_error and not status.unhandled:
        result.errors.append(error_of(status.last_error))
    if status.state == "succeeded":
        try:
            value = _Value.NOT_KEPT if status.result_dropped else json.loads(status.result or "null")
        except ValueError:
            value = _Value.NOT_KEPT
        update(result, status=TaskResultStatus.SUCCESSFUL, _return_value=value)
    elif status.state == "running":
        update(result, status=TaskResultStatus.RUNNING)
    elif status.finished:
        update(result, status=TaskResultStatus.FAILED)
        if status.state != "dead" or not result.errors:
            result.errors.append(error_of(f"the task's message is {status.state}"))
    return result


def error_of(reason: str) -> TaskError:
    """A reason that does not start with a class is the server's."""
    name = match[1] if (match := _CLASS_NAME.match(reason)) else ""
    path = name if "." in name else _UNQUALIFIED.get(name, f"{__name__}.{TaskAborted.__name__}")
    return _Error(exception_class_path=path, traceback=reason)


def as_configured(time: datetime | None) -> datetime | None:
    """A project without USE_TZ expects local times without a time zone."""
    return time if time is None or settings.USE_TZ else timezone.make_naive(time)
