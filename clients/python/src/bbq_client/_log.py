"""The client's log lines, on the caller's logger or else on `bbq_client`.

Invariant: under gevent, the client's own threads leave logging to the main hub. The locks of log handlers are
gevent's then, and lose wakeups when greenlets and another thread contend for them.
"""

from __future__ import annotations

import contextvars
import logging
from collections.abc import Mapping
from functools import partialmethod

from ._native import Hub


class Log:
    def __init__(self, logger: logging.Logger | None) -> None:
        self.logger = logger or logging.getLogger("bbq_client")
        self._is_default = logger is None

    def is_enabled(self, level: int) -> bool:
        if self._is_default:
            # By default, `dictConfig` and `fileConfig` disable the loggers of all imported libraries. Failed
            # jobs must not go unnoticed for that. An application silences this logger by its level.
            self.logger.disabled = False
        return self.logger.isEnabledFor(level)

    def log(
        self,
        level: int,
        line: str,
        *arguments: object,
        error: BaseException | None = None,
        extra: Mapping[str, object] | None = None,
    ) -> None:
        """Logs `line % arguments`, and the traceback of `error`."""
        if not self.is_enabled(level):
            return
        # A tuple, because `logging` would skip an exception that is falsy.
        trace = None if error is None else (type(error), error, error.__traceback__)

        def write() -> None:
            try:
                self.logger.log(level, line, *arguments, exc_info=trace, extra=extra, stacklevel=3)
            except BaseException:
                if trace is None:
                    raise
                # Formatting the traceback calls methods of the exception.
                self.logger.log(level, line, *arguments, extra=extra, stacklevel=3)

        if Hub.main is not None and Hub.current() is None:
            Hub.main.spawn(contextvars.copy_context().run, write)
        else:
            write()

    warning = partialmethod(log, logging.WARNING)
    error = partialmethod(log, logging.ERROR)
