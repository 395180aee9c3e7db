"""Turns the exception that ended a handler into a nack and its reason.

Invariant: nothing here raises, however the exception's class behaves.
"""

from __future__ import annotations

import os
import re
import sysconfig
import traceback
from collections.abc import Iterator
from itertools import groupby, islice
from typing import NamedTuple

from .errors import BbqError, Permanent
from .message import REASON_BYTES_MAX, Nack, Seconds, seconds

# The limit on an exception's message if a stack trace follows, in bytes.
MESSAGE_BYTES_MAX = 512
# The limit on the message of a cause, in bytes.
CAUSE_BYTES_MAX = 200
# More causes and frames than this would not fit into a reason.
CAUSES_MAX, FRAMES_MAX, DUMPED_FRAMES_MAX = 4, 30, 8
# A longer path of a file keeps only its end, in characters.
PATH_MAX = 100
# The depth to which causes and exception groups are searched. Causes may form a cycle.
DEPTH_MAX = 32

_PACKAGE = os.path.dirname(__file__) + os.sep
# Frozen modules and generated code have paths such as "<string>".
_STANDARD_LIBRARY = (sysconfig.get_path("stdlib") + os.sep, "<")
_INSTALLED = re.compile(r".*[/\\](?:site|dist)-packages[/\\]")


class RetryAfter(Exception):
    """Raise this in a handler to retry the message after `delay` seconds instead of the queue's backoff."""

    delay: float | None = None

    def __init__(self, delay: Seconds, reason: str = "") -> None:
        self.delay = seconds(delay)
        # Unpickling, as after a process pool, calls this method with `args`.
        super().__init__(self.delay, reason)

    def __str__(self) -> str:
        return str(self.args[-1]) or f"retry in {self.delay} s"


class Snooze(Exception):
    """Raise this in a handler to get the message again after `delay` seconds. The attempt does not count."""

    delay: float | None = None

    def __init__(self, delay: Seconds) -> None:
        self.delay = seconds(delay)
        super().__init__(self.delay)


class Unhandled(Snooze):
    """The snooze of a job that this worker cannot run, and another worker may.

    The server groups jobs by `reason`, so the reason has no value from the job.
    """

    def __init__(self, delay: Seconds, reason: str) -> None:
        super().__init__(delay)
        self.reason = reason


class ChildError(Exception):
    """Stands for an exception in the worker's log, if the task has raised it in a child process."""

    # The `error_type` of the task's exception.
    _error_type = ""


def error_type(error: BaseException) -> str:
    """The attribute `error.type` of a span."""
    if isinstance(error, ChildError):
        return error._error_type
    if isinstance(error, BbqError) and error.reason:
        return error.reason
    return type(error).__qualname__


def nack_for(error: BaseException, prefix: str = "") -> Nack:
    """The nack that `error` asks for, directly, as a cause (`raise ... from`) or in an exception group.

    Its reason begins with `prefix`.
    """
    try:
        request = _find_request(error, DEPTH_MAX)
        if isinstance(request, Unhandled):
            return Nack(request.delay, reason=request.reason, snooze=True)
        if isinstance(request, Snooze):
            return Nack(request.delay, snooze=True)
        delay = request.delay if isinstance(request, RetryAfter) else None
        return Nack(delay, dead_letter=isinstance(request, Permanent), reason=report(error, prefix))
    except BaseException:
        return Nack(reason=prefix + headline(error))


def _find_request(error: BaseException | None, depth: int) -> BaseException | None:
    """The outermost Permanent, RetryAfter or Snooze.

    In a group they rank in this order, and a Snooze counts only if no member has failed.
    """
    if error is None or depth == 0:
        return None
    if isinstance(error, Permanent | RetryAfter | Snooze):
        return error
    if isinstance(error, BaseExceptionGroup):
        members = [_find_request(member, depth // 2) for member in error.exceptions]
        for kind in (Permanent, RetryAfter):
            for member in members:
                if isinstance(member, kind):
                    return member
        if all(member is not None for member in members):
            return members[0]
    return _find_request(error.__cause__, depth - 1)


class _Line(NamedTuple):
    text: str
    # Lines of a higher rank are left out first.
    rank: tuple[int, int]


def report(error: BaseException, prefix: str = "") -> str:
    """`Type: message` behind `prefix`, the frames from the innermost, and then the causes. At most 1 KiB."""
    try:
        lines = [_Line(prefix + headline(error), (0, -1)), *_frames(error, 0)]
        for cause in islice(_causes(error, {id(error)}), CAUSES_MAX):
            lines += [_Line(f"Caused by {headline(cause, CAUSE_BYTES_MAX)}", (1, -1)), *_frames(cause, 1)]
    except BaseException:
        lines = []
    if len(lines) <= 1:
        return prefix + headline(error, REASON_BYTES_MAX)
    while True:
        text = "\n".join(line.text for line in lines)
        if len(text.encode(errors="replace")) <= REASON_BYTES_MAX or len(lines) == 1:
            return _cut(text, REASON_BYTES_MAX)
        del lines[max(range(len(lines)), key=lambda index: (lines[index].rank, index))]


def headline(error: BaseException, size: int = MESSAGE_BYTES_MAX) -> str:
    """`Type: message` in one line, with at most `size` bytes of the message."""
    text = _cut(" ".join(message_of(error)[:size].splitlines()), size)
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def message_of(error: BaseException) -> str:
    try:
        return str(error)
    except BaseException:
        return "<str() failed>"


def _frames(error: BaseException, tier: int) -> list[_Line]:
    """The frames from the innermost, without the client's.

    Four rank in `tier`: the application's innermost frame, the handler's, the application's outermost, and the
    place of the error. The application's other frames follow, and those of libraries come last.
    """
    stack = list(traceback.walk_tb(error.__traceback__))[::-1]
    frames = [
        (frame.f_code, line, str(frame.f_globals.get("__name__")).partition(".")[0])
        for frame, line in stack
        if not frame.f_code.co_filename.startswith(_PACKAGE)
    ]
    paths = [code.co_filename for code, _, _ in frames]
    # The innermost frame that the client has called is the handler or its decorator. Middleware is further out.
    is_client = (frame.f_code.co_filename.startswith(_PACKAGE) for frame, _ in stack)
    called = next((len(list(run)) for skipped, run in groupby(is_client) if not skipped), 0) - 1
    own = [at for at, path in enumerate(paths) if _is_application(path)]
    if not own and tier == 0:
        # The application is installed like a library, so each package's innermost frame could be the handler's.
        packages = [package for _, _, package in frames]
        own = sorted({called, len(frames) - 1, *map(packages.index, set(packages))})
    handler = [at for at in own if at <= called][-1:]
    essential = [*own[:1], *handler, *own[-1:], 0]
    lines = []
    for at, (code, line, _) in enumerate(frames):
        rank = (tier, essential.index(at)) if at in essential else (2 if at in own else 3, at)
        lines.append(_Line(_frame_line(code.co_filename, line, code.co_name), rank))
    kept = sorted(line.rank for line in lines)[:FRAMES_MAX]
    return [line for line in lines if line.rank in kept]


def frames_of_dump(dump: str) -> str:
    """The lines for a reason from the output of `faulthandler`: a few frames, preferably the application's."""
    frames = re.findall(r'^  File "(.*)", line (\d+) in (.*)$', dump, re.MULTILINE)
    outside = [frame for frame in frames if not frame[0].startswith(_PACKAGE)]
    own = [frame for frame in outside if _is_application(frame[0])]
    return "\n".join(_frame_line(*frame) for frame in (own or outside)[:DUMPED_FRAMES_MAX])


def _is_application(path: str) -> bool:
    return not path.startswith(_STANDARD_LIBRARY) and not _INSTALLED.match(path)


def _frame_line(path: str, line: object, function: str) -> str:
    path = _INSTALLED.sub("", path)
    path = path if len(path) <= PATH_MAX else f"...{path[-PATH_MAX:]}"
    return f'  File "{path}", line {line}, in {function}'


def _causes(error: BaseException, seen: set[int]) -> Iterator[BaseException]:
    """The members of a group, and the cause or context, each followed by its own causes."""
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    for cause in (*members, error.__cause__ if error.__suppress_context__ else error.__context__):
        if cause is not None and id(cause) not in seen:
            seen.add(id(cause))
            yield cause
            yield from _causes(cause, seen)


def _cut(text: str, size: int) -> str:
    return text.encode(errors="replace")[:size].decode(errors="ignore")
