"""`manage.py bbq_worker`: runs tasks until SIGTERM or Ctrl+C."""

from __future__ import annotations

import logging
from argparse import ArgumentParser
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, task_backends

from ...._log import escape_record
from ....errors import BbqError
from ....tasks import Tasks, _django
from ....tasks.command import add_worker_arguments, run_worker
from ...backend import BbqBackend


class Command(BaseCommand):
    help = "Runs the tasks of a BBQ backend until SIGTERM or Ctrl+C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="*", help="Names in the backend's QUEUES. Default: all of them.")
        parser.add_argument(
            "--backend", default=DEFAULT_TASK_BACKEND_ALIAS, help="The alias in TASKS. Default: %(default)s."
        )
        add_worker_arguments(parser)

    def handle(self, *arguments: str, **options: Any) -> None:
        backend = task_backends[options["backend"]]
        if not isinstance(backend, BbqBackend):
            raise CommandError(f"the BACKEND of TASKS[{backend.alias!r}] is not bbq_client.django.BbqBackend")
        names = options["queues"] or sorted(backend.queues)
        if unknown := set(names) - backend.queues:
            known = ", ".join(sorted(backend.queues))
            raise CommandError(f"TASKS[{backend.alias!r}] has no queue {min(unknown)!r}; there are {known}")
        try:
            run_worker(partial(_load, backend.alias), [backend.bbq_queue(name) for name in names], options)
        except BbqError as error:
            raise CommandError(str(error)) from error


def _load(alias: str) -> Tasks:
    # A child inherits the environment and `sys.path`, where Django has put --settings and --pythonpath.
    _django.set_up()
    # Django logs a task's exception too, also as the context of a signal receiver's.
    for name in ("django.tasks", "django.dispatch"):
        logging.getLogger(name).addFilter(escape_record)
    backend: BbqBackend = task_backends[alias]
    return backend.load_tasks()
