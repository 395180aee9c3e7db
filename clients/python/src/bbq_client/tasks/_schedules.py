"""Keeps the server's schedules in line with the tasks that have `cron`.

Such a schedule is recognized by the id of its message. The id also keeps its runs from overlapping.

Invariant: a schedule is deleted only by `Tasks.sync_schedules`, because a newer worker may have created it.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping
from contextlib import suppress

from .. import _json, proto, settings
from ..blocking import Client
from ..client import AsyncClient
from ..errors import BbqError, InvalidArgument, NotFound, PermissionDenied
from ..message import Message
from ._definition import Definition

ID_PREFIX = "cron:"
# The server's limit on a name without its namespace.
NAME_BYTES_MAX = 128
# The settings that a task can declare. The others are left to an operator.
DECLARED_SETTINGS = ["cron", "time_zone", "queue", "message"]


def schedule_name(task: Definition) -> str:
    namespace, slash, queue = task.queue.rpartition("/")
    name = f"{queue}.cron.{task.name}"
    allowed = re.sub(r"[^A-Za-z0-9._-]", "-", name)
    if allowed != name or len(name) > NAME_BYTES_MAX:
        suffix = f"-{hashlib.sha256(name.encode()).hexdigest()[:12]}"
        name = allowed[: NAME_BYTES_MAX - len(suffix)] + suffix
    return namespace + slash + name


def ensure(client: Client, task: Definition) -> None:
    """Creates or updates the task's schedule, if it has one. A pause by an operator stays."""
    if task.cron is None:
        return
    body, attributes = task.codec.encode((), {}), dict(_json.CONTENT_TYPE)
    message = Message(
        body, kind=task.name, id=ID_PREFIX + task.name, priority=task.cron_priority, attributes=attributes
    )
    spec = settings.schedule_to_wire(task.cron, task.queue, {"time_zone": task.time_zone, "message": message})
    request = proto.UpdateScheduleRequest(name=schedule_name(task), spec=spec, allow_missing=True)
    request.update_mask.paths.extend(DECLARED_SETTINGS)
    try:
        client.call(request)
    except InvalidArgument as error:
        raise InvalidArgument(f"task {task.name} has a bad schedule: {error}") from None
    except PermissionDenied as error:
        if error.reason is None:
            raise
        raise PermissionDenied(
            f"task {task.name} has cron, so its worker needs the grant manage:{task.queue}; "
            "add that to the token, or remove cron and declare the schedule with `bbq apply`"
        ) from None


async def report_undeclared(
    client: AsyncClient, queues: Collection[str], tasks: Mapping[str, Definition]
) -> None:
    """Names the schedules that no task declares. A worker needs no right to list them, so errors are ignored."""
    for queue in queues:
        with suppress(BbqError):
            if names := [each.name for each in _undeclared(await client.list_schedules(queue), tasks)]:
                line = "%s: no task of this worker declares the schedules %s; --sync-schedules deletes them"
                client._telemetry.log.warning(line, queue, ", ".join(names))


def report_other_queues(client: Client, queues: Collection[str]) -> None:
    """Names the tasks' schedules outside `queues`. They may belong to another application, so they stay."""
    others = [each for each in client.list_schedules() if _is_of_task(each) and each.spec.queue not in queues]
    for queue in sorted({schedule.spec.queue for schedule in others}):
        line = "%s: no task names this queue, so its schedules stay; if they are yours, sync with --queue %s"
        client._client._telemetry.log.warning(line, queue, queue)


def prune(client: Client, queue: str, tasks: Mapping[str, Definition]) -> None:
    for schedule in _undeclared(client.list_schedules(queue), tasks):
        with suppress(NotFound):
            client.delete_schedule(schedule.name)
            line = "%s: deleted the schedule %s, which no task declares"
            client._client._telemetry.log.warning(line, queue, schedule.name)
            if schedule.spec.message.kind not in tasks:
                # Its last run would wait for a worker, and then fail.
                client.cancel_message(queue, schedule.spec.message.id)


def _undeclared(schedules: list[proto.Schedule], tasks: Mapping[str, Definition]) -> list[proto.Schedule]:
    declared = {schedule_name(task) for task in tasks.values() if task.cron is not None}
    return [schedule for schedule in schedules if _is_of_task(schedule) and schedule.name not in declared]


def _is_of_task(schedule: proto.Schedule) -> bool:
    return schedule.spec.message.id == ID_PREFIX + schedule.spec.message.kind
