"""The client's log lines, on the logger `bbq_client`.

Invariant: under gevent, the client's own threads leave logging to the main hub. The locks of log handlers are
gevent's then, and lose wakeups when greenlets and another thread contend for them.
"""

from __future__ import annotations

import contextvars
import logging
from collections.abc import Mapping
from functools import partial

from ._native import Hub

logger = logging.getLogger("bbq_client")


def is_enabled(level: int) -> bool:
    # By default, `dictConfig` and `fileConfig` disable the loggers of all libraries that are already imported.
    # Failed jobs must not go unnoticed for that. An application silences this logger by its level.
    logger.disabled = False
    return logger.isEnabledFor(level)


def log(
    level: int,
    line: str,
    *arguments: object,
    error: BaseException | None = None,
    extra: Mapping[str, object] | None = None,
) -> None:
    """Logs `line % arguments`, and the traceback of `error`."""
    if not is_enabled(level):
        return
    # A tuple, because `logging` would skip an exception that is falsy.
    trace = None if error is None else (type(error), error, error.__traceback__)

    def write() -> None:
        try:
            logger.log(level, line, *arguments, exc_info=trace, extra=extra, stacklevel=3)
        except BaseException:
            if trace is None:
                raise
            # Formatting the traceback calls methods of the exception.
            logger.log(level, line, *arguments, extra=extra, stacklevel=3)

    if Hub.main is not None and Hub.current() is None:
        Hub.main.spawn(contextvars.copy_context().run, write)
    else:
        write()


warning = partial(log, logging.WARNING)
error = partial(log, logging.ERROR)
