"""`bbq-worker`: imports an application's tasks, and runs them until SIGTERM or Ctrl+C."""

from __future__ import annotations

import logging
import os
import sys
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib import import_module
from typing import Any

from ..errors import BbqError
from ..worker import CONCURRENCY, GRACE
from . import _django
from ._processes import Processes
from ._registry import Task, Tasks

LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


class _FallbackHandler(logging.Handler):
    """Writes to standard error the records that no handler of the application takes, so none appears twice."""

    def __init__(self) -> None:
        super().__init__()
        self._output = logging.StreamHandler()
        self._output.setFormatter(logging.Formatter(LOG_FORMAT))

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            for handler in logger.handlers:
                is_other = handler is not self and not isinstance(handler, logging.NullHandler)
                if is_other and record.levelno >= handler.level:
                    return
            logger = logger.parent if logger.propagate else None
        self._output.emit(record)


def main() -> None:
    parser = ArgumentParser("bbq-worker", description="Runs tasks until SIGTERM or Ctrl+C.")
    parser.add_argument(
        "modules", nargs="+", metavar="MODULE", help="A module with tasks, such as shop.tasks."
    )
    parser.add_argument(
        "--queue", action="append", default=[], help="A queue to serve; repeatable. Default: all."
    )
    add_worker_arguments(parser)
    options = parser.parse_args()
    sys.path.insert(0, os.getcwd())
    try:
        run_worker(partial(_load, options.modules), options.queue, vars(options))
    except BbqError as error:
        sys.exit(f"bbq-worker: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


def add_worker_arguments(parser: ArgumentParser) -> None:
    """Adds the options that `run_worker` reads."""
    slots = parser.add_mutually_exclusive_group()
    slots.add_argument(
        "--concurrency", type=_count, metavar="N", help=f"The threads for each queue. Default: {CONCURRENCY}."
    )
    slots.add_argument(
        "--processes",
        type=_count,
        metavar="N",
        help="The child processes for each queue, in place of threads. For tasks that use the CPU or may hang.",
    )
    parser.add_argument(
        "--max-jobs-per-child", type=_count, metavar="N", help="Replace a child after N jobs. Default: never."
    )
    parser.add_argument(
        "--grace",
        type=float,
        default=GRACE,
        metavar="SECONDS",
        help="The time that running tasks get to finish at shutdown. Default: %(default)g.",
    )
    parser.add_argument(
        "--liveness-file",
        metavar="PATH",
        help="A file to touch every 5 s, for a liveness probe. Default: BBQ_LIVENESS_FILE, or else none.",
    )
    parser.add_argument(
        "--sync-schedules",
        action="store_true",
        help="Create, update and delete schedules to match the tasks with cron, and exit without running jobs.",
    )
    parser.add_argument(
        "--quiet", action="store_true", help="Log only warnings and errors, not each success."
    )


def run_worker(load: Callable[[], Tasks], queues: Sequence[str], options: Mapping[str, Any]) -> None:
    """Runs the tasks that `load` returns; see `Processes.load`. Raises like `Tasks.work`."""
    if options["max_jobs_per_child"] and not options["processes"]:
        sys.exit("--max-jobs-per-child needs --processes")
    tasks = load()
    logger = tasks._telemetry.log.logger
    if not logger.hasHandlers():
        # Django configures only its own loggers.
        logger.addHandler(_FallbackHandler())
    if options["quiet"]:
        logger.setLevel(max(logger.level, logging.WARNING))
    elif logger.level == logging.NOTSET:
        logger.setLevel(logging.INFO)
    if options["sync_schedules"]:
        with tasks.client:
            tasks.sync_schedules(*queues)
        print(
            f"The schedules of {', '.join(sorted(queues or tasks.queues))} match the tasks.", file=sys.stderr
        )
        return
    processes = Processes(load, options["max_jobs_per_child"] or 0) if options["processes"] else None
    count = options["processes"] or options["concurrency"] or CONCURRENCY
    names, slots = ", ".join(sorted(queues or tasks.queues)), "processes" if processes else "threads"
    print(f"Running the tasks of {names}; {slots} for each queue: {count}.", file=sys.stderr)
    tasks.work(
        *queues,
        concurrency=count,
        grace=options["grace"],
        processes=processes,
        liveness_file=options["liveness_file"],
    )


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise ArgumentTypeError(f"{text!r} is not a number of at least 1")
    return int(text)


def _load(modules: Sequence[str]) -> Tasks:
    _django.set_up()
    values = [value for name in modules for value in vars(import_module(name)).values()]
    # One of the modules may have set DJANGO_SETTINGS_MODULE.
    _django.set_up()
    # This has no effect if the application has configured the root logger.
    logging.basicConfig(level=logging.INFO, handlers=[_FallbackHandler()])
    # `isinstance` would evaluate lazy objects, such as Django's.
    found = {value._tasks for value in values if issubclass(type(value), Task)}
    found |= {value for value in values if issubclass(type(value), Tasks) and value.queues}
    if len(found) != 1:
        problem = (
            f"tasks of {len(found)} Tasks objects; share one" if found else "no tasks; name their modules too"
        )
        sys.exit(f"bbq-worker: {', '.join(modules)} has {problem}")
    tasks: Tasks = found.pop()
    return tasks
