"""A `Tasks` that reports failures to Sentry, in threads and with `--processes`.

A crash of a child process reaches Sentry at the job's last attempt. Earlier crashes are warnings in the log.
"""

import logging
from asyncio import CancelledError
from collections.abc import Callable

import sentry_sdk
from bbq_client import Snooze
from bbq_client.tasks import ChildError, JobContext, Tasks
from sentry_sdk.integrations.logging import LoggingIntegration

sentry_sdk.init(
    # Only the worker's log can tell of a child that has crashed, or of a task that the worker lacks.
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
    # A child has already reported the exception that this one stands for.
    ignore_errors=[ChildError],
)


def report_to_sentry(job: JobContext, run: Callable[[], object]) -> None:
    with sentry_sdk.isolation_scope() as scope:  # Keeps one job's user and tags from the next.
        scope.clear_breadcrumbs()
        scope.set_tags({"task": job.kind, "job": job.id, "attempt": job.attempt})
        try:
            run()
        except BaseException as error:
            was_stopped = isinstance(error, (CancelledError, KeyboardInterrupt)) and job.is_cancelled
            if not was_stopped and not isinstance(error, Snooze):
                sentry_sdk.capture_exception(error)
            raise


tasks = Tasks("shop", middleware=[report_to_sentry])
