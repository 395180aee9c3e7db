"""The client's log lines, on the caller's logger or else on `bbq_client`.

Invariants:
- Under gevent, the client's own threads leave logging to the main hub. The locks of log handlers are gevent's
  then, and lose wakeups when greenlets and another thread contend for them.
- Text from a message or an exception cannot control a terminal, or begin a line of the log.
"""

from __future__ import annotations

import contextvars
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial, partialmethod
from traceback import TracebackException
from types import TracebackType
from typing import Any

from ._native import Hub

# Control characters except the tab, the separators of lines and paragraphs, and the overrides of text direction.
_CONTROLS = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def escape(text: str) -> str:
    return _CONTROLS.sub(lambda match: ascii(match[0])[1:-1], text)


def format_traceback(error: BaseException) -> str:
    """Python's own traceback, with each message escaped, and with the notes indented."""
    trace = TracebackException.from_exception(error, compact=True)
    pending = [trace]
    for each in pending:
        vars(each)["format_exception_only"] = partial(_escaped_lines, each.format_exception_only)
        linked = (each.__cause__, each.__context__, *(each.exceptions or ()))
        pending += [other for other in linked if other is not None]
    return "".join(trace.format()).rstrip()


def _escaped_lines(format_lines: Callable[..., Iterator[str]], **options: object) -> Iterator[str]:
    for number, line in enumerate(format_lines(**options)):
        yield ("  " if number else "") + escape(line.removesuffix("\n")) + "\n"


class _Trace(tuple[type[BaseException], BaseException, TracebackType | None]):
    """The `exc_info` of the client's own records. A tuple, because `logging` would skip a falsy exception."""


def _format_own_trace(record: logging.LogRecord) -> bool:
    """A filter. Formatters print `exc_text` if it is set, and error trackers still find the exception."""
    if isinstance(record.exc_info, _Trace):
        escape_record(record)
    return True


def escape_record(record: logging.LogRecord) -> bool:
    """A filter for the logger of a framework that reports a task's exception too."""
    if record.exc_info and record.exc_info[1] is not None:
        record.exc_text = format_traceback(record.exc_info[1])
    return True


class Log:
    def __init__(self, logger: logging.Logger | None) -> None:
        self.logger = logger or logging.getLogger("bbq_client")
        self._is_default = logger is None
        target: Any = self.logger
        while isinstance(target, logging.LoggerAdapter):
            target = target.logger
        target.addFilter(_format_own_trace)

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
        line = escape(line)
        arguments = tuple(each if isinstance(each, int | float) else escape(str(each)) for each in arguments)
        trace = None if error is None else _Trace((type(error), error, error.__traceback__))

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
