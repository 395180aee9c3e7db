"""`manage.py bbq_worker`: runs tasks until SIGTERM or Ctrl+C."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, task_backends

from ....errors import BbqError
from ....worker import GRACE
from ...backend import BbqBackend
from ...runner import Runner


class Command(BaseCommand):
    help = "Runs the tasks of a BBQ backend until SIGTERM or Ctrl+C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="*", help="Names in the backend's QUEUES. Default: all of them.")
        parser.add_argument(
            "--backend", default=DEFAULT_TASK_BACKEND_ALIAS, help="The alias in TASKS. Default: %(default)s."
        )
        parser.add_argument(
            "--concurrency",
            type=int,
            default=8,
            help="The threads per queue, each with its own database connection. Default: %(default)s.",
        )
        parser.add_argument(
            "--grace",
            type=float,
            default=GRACE,
            help="The seconds that running tasks get to finish at shutdown. Default: %(default)s.",
        )

    def handle(self, *arguments: str, **options: Any) -> None:
        backend = task_backends[options["backend"]]
        if not isinstance(backend, BbqBackend):
            raise CommandError(f"the BACKEND of TASKS[{backend.alias!r}] is not bbq_client.django.BbqBackend")
        names = options["queues"] or sorted(backend.queues)
        if unknown := set(names) - backend.queues:
            known = ", ".join(sorted(backend.queues))
            raise CommandError(f"TASKS[{backend.alias!r}] has no queue {min(unknown)!r}; there are {known}")
        backend.import_tasks()
        runners = {backend.bbq_queue(name): Runner(backend, name) for name in names}
        try:
            for name in names:
                backend.create_queue(name)
            self.stdout.write(f"Running the tasks of {', '.join(runners)}.")
            self.stdout.flush()
            backend.client.work(runners, concurrency=options["concurrency"], grace=options["grace"])
        except BbqError as error:
            raise CommandError(str(error)) from error
