"""Tasks: functions that a worker runs. See docs/guides/tasks.md and docs/reference/tasks.md."""

from .._failures import ChildError
from ._context import IncompatibleCall, JobContext, TaskCrashed, TaskTimeout, current_job
from ._definition import TaskMiddleware, TaskOptions
from ._processes import Processes
from ._registry import EnqueueOptions, Job, JobFailed, ResultLost, Task, Tasks

__all__ = [
    "ChildError",
    "EnqueueOptions",
    "IncompatibleCall",
    "Job",
    "JobContext",
    "JobFailed",
    "Processes",
    "ResultLost",
    "Task",
    "TaskCrashed",
    "TaskMiddleware",
    "TaskOptions",
    "TaskTimeout",
    "Tasks",
    "current_job",
]
