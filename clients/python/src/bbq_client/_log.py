"""The client's warnings, on the logger `bbq_client`.

Invariant: under gevent, the client's own threads leave logging to the main hub. The locks of log handlers are
gevent's then, and lose wakeups when greenlets and another thread contend for them.
"""

from __future__ import annotations

import contextvars
import logging

from ._native import Hub

_logger = logging.getLogger("bbq_client")


def warning(line: str, *arguments: object, error: BaseException | None = None) -> None:
    """Logs `line % arguments`, and the traceback of `error`."""
    # A tuple, because `logging` would skip an exception that is falsy.
    trace = None if error is None else (type(error), error, error.__traceback__)

    def write() -> None:
        try:
            _logger.warning(line, *arguments, exc_info=trace, stacklevel=3)
        except BaseException:
            if trace is None:
                raise
            # Formatting the traceback calls methods of the exception.
            _logger.warning(line, *arguments, stacklevel=3)

    if Hub.main is not None and Hub.current() is None:
        Hub.main.spawn(contextvars.copy_context().run, write)
    else:
        write()
