"""The worker's handler: runs the task that a message names, and sends Django's signals.

Invariants:
- A message only selects among the registered tasks. It never causes an import.
- A task starts with database connections that have just answered, or with none.
- Once a task has returned, nothing fails it: not its return value, a signal's receiver or the cleanup.
"""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from django import db
from django.tasks import TaskContext, TaskResultStatus
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from .. import _process
from .._failures import nack_for
from ..delivery import Delivery
from .backend import BbqBackend
from .results import Result, as_configured, error_of, new_result, reason_for, update

_logger = logging.getLogger("bbq_client")


@dataclass
class _Body:
    task: str
    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    priority: int = 0
    run_after: datetime | None = None


class Runner:
    """Handles the messages of one name in a backend's QUEUES, in any number of threads."""

    def __init__(self, backend: BbqBackend, queue_name: str) -> None:
        self._backend, self._queue_name = backend, queue_name
        self._retry_on = tuple(map(import_string, backend.options["RETRY_ON"]))

    def __call__(self, job: Delivery) -> None:
        _close_stale_connections()
        try:
            self._run(job, self._start(job))
        finally:
            with suppress(db.Error):
                db.close_old_connections()
            # With DEBUG, each connection keeps its queries.
            db.reset_queries()

    def _start(self, job: Delivery) -> Result:
        body = job.json(_Body)
        try:
            # A failure is retried, because during a deployment another worker may have the task.
            task = self._backend.registered_task(body.task)
        except LookupError as error:
            job.nack(reason=reason_for(error))
            raise
        task = task.using(
            backend=self._backend.alias,
            queue_name=self._queue_name,
            priority=body.priority,
            run_after=as_configured(body.run_after),
        )
        result = new_result(task, job.id, body.args, body.kwargs)
        now = timezone.now()
        update(
            result,
            status=TaskResultStatus.RUNNING,
            enqueued_at=as_configured(job.published_at),
            started_at=now,
            last_attempted_at=now,
            worker_ids=[""] * (job.attempt - 1) + [_process.consumer_name()],
        )
        task_started.send_robust(type(self._backend), task_result=result)
        return result

    def _run(self, job: Delivery, result: Result) -> None:
        context = [TaskContext(task_result=result)] if result.task.takes_context else []
        try:
            value = result.task.call(*context, *result.args, **result.kwargs)
        except BaseException as error:
            if not job.is_lost:
                self._fail(job, result, error)
            # The worker logs it.
            raise
        try:
            value = normalize_json(value)
            job.set_result(json.dumps(value))
        except Exception:
            _logger.warning("the return value of task %s is not JSON, and is lost", job.id, exc_info=True)
        update(result, _return_value=value)
        self._finish(result, TaskResultStatus.SUCCESSFUL)

    def _fail(self, job: Delivery, result: Result, error: BaseException) -> None:
        # The exception may be, or be caused by, a Snooze, RetryAfter or Permanent.
        nack = nack_for(error)
        if nack.snooze:
            return
        reason = reason_for(error)
        is_retried = not nack.dead_letter and (nack.delay is not None or isinstance(error, self._retry_on))
        if is_retried:
            job.nack(delay=nack.delay, reason=reason)
        else:
            job.dead_letter(reason)
        if not is_retried or job.last_attempt or job.is_cancelled:
            result.errors.append(error_of(reason))
            self._finish(result, TaskResultStatus.FAILED)

    def _finish(self, result: Result, status: TaskResultStatus) -> None:
        update(result, status=status, finished_at=timezone.now())
        task_finished.send_robust(type(self._backend), task_result=result)


def _close_stale_connections() -> None:
    """Closes this thread's connections that are too old or broken. Django reopens them on their next use."""
    db.close_old_connections()
    # Without CONN_HEALTH_CHECKS, Django learns of a database's restart only when a query fails.
    for connection in db.connections.all(initialized_only=True):
        if connection.connection is not None and not connection.is_usable():
            connection.close()
